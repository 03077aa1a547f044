#!/bin/sh
# Runs the shop in ./my-shop on this Debian server (docs/shop/start.md). If a command is interrupted, run it again.
#
#     sudo deploy/server.sh install                 # rerun after changing the settings, the overlay or Python
#     sudo deploy/server.sh upgrade [--no-backup]   # to the version of this checkout
#     sudo deploy/server.sh restore --from BACKUPS --keys FILE [--at TIME] [--keep-current-files]
#     sudo deploy/server.sh run audit               # or another command of `python -m services`
set -eu
checkout=$(cd "$(dirname "$0")/.." && pwd)
module=services.admin.own_shop.server

fail() { echo "Error: $*" >&2 && exit 1; }
installed() { PYTHONPATH=/opt/kvstore /opt/kvstore/.venv/bin/python -P -m "$@"; }
server() { MY_SHOP=$checkout/my-shop installed $module "$@"; }

# Installs the Debian packages and the version in the directory $1, and removes earlier versions that are no longer in use.
build() {
    echo "Installing the software. This takes a few minutes."
    export DEBIAN_FRONTEND=noninteractive
    dpkg --configure --pending
    apt-get update -qq
    apt-get install -qq --no-install-recommends caddy ca-certificates nftables python3-venv tzdata
    for version in /opt/kvstore-20??????-??????; do
        readlink /opt/kvstore /opt/shop-* | grep -qx "$version" || rm -rf "$version"
    done
    sh "$1/deploy/systemd/install.sh"
}

# Fails if the system's Python has been replaced since the installation.
is_runnable() {
    for link in /opt/kvstore /opt/shop-pages; do
        sh "$checkout/deploy/venv.sh" is-intact $link/.venv || return
    done
}

is_built() {
    test /opt/kvstore -ef /opt/shop-pages || return  # the first and last links that install.sh creates
    for part in kvstore services deploy docs CHANGELOG.md constraints.txt; do
        diff -rq -x __pycache__ "$checkout/$part" "/opt/kvstore/$part" > /dev/null || return
    done
}

check_machine() {
    test -d /run/systemd/system || fail "this script requires a Debian server with systemd"
    test -z "$(ls -A /var/lib/kvstore 2> /dev/null)" || fail "this machine already hosts a cluster node: use a different machine"
    for proxy in nginx apache2; do
        ! systemctl -q is-active $proxy || fail "the shop needs ports 80 and 443. Free them with: systemctl disable --now $proxy"
    done
    ! { test -e /etc/caddy/Caddyfile && dpkg --verify caddy | grep -q /etc/caddy/Caddyfile; } \
        || fail "Caddy would stop serving the sites in /etc/caddy/Caddyfile. If you do not need them, move the file aside"
}

case $* in
    install | "install "* | "restore "* | upgrade | "upgrade --no-backup" | "run "*) ;;
    *) sed -n '2,7s/^# \?//p' "$0" >&2 && exit 2 ;;
esac
test "$(id -u)" = 0 || fail "this script must run as root: use sudo"
umask 077
exec 9> /run/kvstore-server.lock
umask 022
flock --nonblock 9 || fail "another instance of $0 is running: wait for it to finish"
if [ ! -e /srv/shop ]; then
    test "$1" = install || test "$1" = restore || fail "this server has no shop: install or restore one"
    check_machine
    is_built && is_runnable || build "$checkout"
elif ! is_runnable; then
    case $* in
        install* | restore*)
            # The checkout may be newer, and only `upgrade` waits for a backup.
            echo "The system's Python has changed, so the installed version must be rebuilt."
            build "$(readlink /opt/kvstore)"
            ;;
        "upgrade --no-backup") ;;
        *) fail "the system's Python has changed. First rebuild the installed version with: sudo $0 install" ;;
    esac
fi

# `git clean -x` deletes the link that the guide's commands use.
test ! -e /srv/shop || test -e "$checkout/my-shop" || test -L "$checkout/my-shop" || ln -s /srv/shop "$checkout/my-shop"

case $1 in
    upgrade)
        test $# = 2 || server back-up
        export CHECK="$module check"
        is_built && is_runnable || build "$checkout"
        server install
        ;;
    run)
        shift
        server run -- "$@"
        case $* in *rotate-master-key*) server install ;; esac  # install the new key before the services next start
        ;;
    *) server "$@" ;;
esac
