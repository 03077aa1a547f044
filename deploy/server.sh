#!/bin/sh
# Runs the shop of my-shop on this Debian server (docs/shop/start.md). If a command is killed, type it again.
#
#     sudo deploy/server.sh install                 # also after a change of the settings or the overlay
#     sudo deploy/server.sh upgrade [--no-backup]   # to the version of this checkout
#     sudo deploy/server.sh restore --from BACKUPS --keys FILE [--at TIME]
#     sudo deploy/server.sh run audit               # or another command of `python -m services`
set -eu
checkout=$(cd "$(dirname "$0")/.." && pwd)
module=services.admin.own_shop.server

fail() { echo "Error: $*" >&2 && exit 1; }
installed() { PYTHONPATH=/opt/kvstore /opt/kvstore/.venv/bin/python -P -m "$@"; }
server() { MY_SHOP=$checkout/my-shop installed $module "$@"; }

# Installs Debian's packages and this checkout. Of the earlier versions, it keeps the one in use.
build() {
    echo "Installing the programs. This takes a few minutes."
    export DEBIAN_FRONTEND=noninteractive
    dpkg --configure --pending
    apt-get update -qq
    apt-get install -qq --no-install-recommends caddy ca-certificates python3-venv tzdata
    for version in /opt/kvstore-20??????-??????; do
        readlink /opt/kvstore /opt/shop-* | grep -qx "$version" || rm -rf "$version"
    done
    "$checkout/deploy/systemd/install.sh"
}

is_built() {
    test /opt/kvstore -ef /opt/shop-pages || return  # the first and the last link that install.sh makes
    for part in kvstore services deploy constraints.txt; do
        diff -rq -x __pycache__ "$checkout/$part" "/opt/kvstore/$part" > /dev/null || return
    done
}

check_machine() {
    test -d /run/systemd/system || fail "this needs a Debian server with systemd"
    test -z "$(ls -A /var/lib/kvstore 2> /dev/null)" || fail "this machine has a node of a cluster: use another one"
    for proxy in nginx apache2; do
        ! systemctl -q is-active $proxy || fail "the shop needs the ports 80 and 443: systemctl disable --now $proxy"
    done
    ! { test -e /etc/caddy/Caddyfile && dpkg --verify caddy | grep -q /etc/caddy/Caddyfile; } \
        || fail "Caddy would no longer serve the sites of /etc/caddy/Caddyfile. If you do not need them, move it away"
}

case $* in
    install | "install "* | "restore "* | upgrade | "upgrade --no-backup" | "run "*) ;;
    *) sed -n '2,7s/^# \?//p' "$0" >&2 && exit 2 ;;
esac
test "$(id -u)" = 0 || fail "this needs root: type sudo before it"
umask 077
exec 9> /run/kvstore-server.lock
umask 022
flock --nonblock 9 || fail "another command of $0 is running: wait for it"
if [ ! -e /srv/shop ]; then
    test "$1" = install || test "$1" = restore || fail "this server has no shop: install or restore one"
    check_machine
    is_built || build
fi

case $1 in
    upgrade)
        test $# = 2 || server back-up
        export CHECK="$module check"
        is_built || build
        server install
        ;;
    run)
        shift
        server run -- "$@"
        case $* in *rotate-master-key*) server install ;; esac  # each service needs its new key at its next start
        ;;
    *) server "$@" ;;
esac
