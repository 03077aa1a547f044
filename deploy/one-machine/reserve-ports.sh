#!/bin/sh
# Lets only the shop's own users accept connections on its loopback ports. Otherwise any local user could take a port
# while its program restarts, and receive access keys or passwords. Other firewall rules are not affected.
#
#     nft delete table ip shop_ports    # removes the rule, as a reboot does
set -eu

if grep -qsx 2 /proc/sys/net/ipv4/tcp_syncookies; then  # a SYN cookie has no owner, so the rule would drop them all
    echo "Cannot reserve the shop's ports while net.ipv4.tcp_syncookies is 2. Set it to 1" >&2 && exit 1
fi

nft --file - <<END
add table ip shop_ports
delete table ip shop_ports
table ip shop_ports {
    chain new_connection {
        tcp sport . meta skuid { 7421 . "kvstore", 8000 . "shop-pages", 8001 . "shop-users", 8002 . "shop-orders" } return
        drop
    }
    chain output {
        type filter hook output priority filter;
        ip saddr 127.0.0.1 tcp sport { 7421, 8000-8002 } tcp flags & syn == syn jump new_connection
    }
}
END
