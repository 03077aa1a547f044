#!/bin/sh
# Limits each IPv4 address or IPv6 /56 to 320 connections to the proxy, which is enough for 50 browsers that load a page
# at the same moment. This bounds the memory that one client can occupy. Other firewall rules are not affected.
#
# Each may also open twice that many in a burst, and then 32 a second, which bounds the CPU time of its TLS handshakes.
# Browsers rarely exceed that, because each of the 320 stays open for the proxy's idle timeout of 10 s. Excess attempts
# are dropped, so that TCP retries them.
#
#     limit-connections.sh [NETWORK ...]    # the networks are exempt, for example those of a CDN
#     nft delete table inet shop_proxy      # removes the limits
set -eu

exemptions=
for network in "$@"; do
    case $network in
        *:*) exemptions="$exemptions ip6 saddr $network return;" ;;
        *) exemptions="$exemptions ip saddr $network return;" ;;
    esac
done

# Adding the table first lets the deletion succeed on the first run. If a set is full, further addresses are not limited.
nft --file - <<END
add table inet shop_proxy
delete table inet shop_proxy
table inet shop_proxy {
    set clients4 { type ipv4_addr; flags dynamic; size 262144; }
    set clients6 { type ipv6_addr; flags dynamic; size 262144; }
    # An idle client regains its whole burst in 20 s, so it can then be forgotten.
    set rates4 { type ipv4_addr; flags dynamic; timeout 20s; size 262144; }
    set rates6 { type ipv6_addr; flags dynamic; timeout 20s; size 262144; }
    chain new_connection {
        $exemptions
        add @clients4 { ip saddr ct count over 320 } reject with tcp reset
        add @clients6 { ip6 saddr & ffff:ffff:ffff:ff00:: ct count over 320 } reject with tcp reset
        # These come last, so that rejected connections do not count.
        update @rates4 { ip saddr limit rate over 32/second burst 640 packets } drop
        update @rates6 { ip6 saddr & ffff:ffff:ffff:ff00:: limit rate over 32/second burst 640 packets } drop
    }
    chain input {
        type filter hook input priority filter;
        tcp dport { 80, 443 } ct state new jump new_connection
    }
}
END
