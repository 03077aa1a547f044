#!/bin/sh
# Installs this checkout on Debian 12 or 13, alongside any earlier version. Requires python3-venv. Run as root:
#
#     deploy/systemd/install.sh           # all parts
#     deploy/systemd/install.sh users     # any of: store users orders pages
#
# A symlink selects each part's version: /opt/kvstore for the store, and /opt/shop-users etc. for the services. Restart
# the parts that you installed; the others keep their version even if restarted. To roll back, point the symlink at the
# earlier directory. Existing settings in /etc/kvstore are preserved.
set -eu
umask 022
cd "$(dirname "$0")/../.."
version=/opt/kvstore-$(date -u +%Y%m%d-%H%M%S)
test $# -gt 0 || set -- store users orders pages

units_for() {
    case $1 in
        store) echo kvstore-node.service kvstore-redis.service kvstore-console.service \
            kvstore-backup.service kvstore-backup-check.service kvstore-backup-check.timer ;;
        users | pages) echo "kvstore-shop-$1.service" ;;
        orders) echo kvstore-shop-orders.service kvstore-shop-worker.service ;;
        *) echo "Unknown part: $1. Choose from: store users orders pages" >&2 && return 2 ;;
    esac
}
units=$(for part; do units_for "$part" || exit; done)
groups=--group=shop
test "$*" != store || groups=

mkdir -p "$version"
cp -r README.md CHANGELOG.md LICENSE pyproject.toml constraints.txt kvstore services deploy docs "$version"
chmod -R go+rX "$version"  # the checkout may not be world-readable
find "$version/deploy" -name '*.sh' -exec chmod 755 {} +  # the units run them, and a ZIP may have lost their modes
python3 -m venv "$version/.venv"
pip_install() { sh deploy/venv.sh install "$version/.venv" --quiet --constraint constraints.txt "$@"; }
pip_install pip  # Debian 12's pip does not support --group
pip_install --build-constraint constraints.txt "${version}[server]" $groups
"$version/.venv/bin/python" -m compileall -q "$version/services"
# CHECK names a Python module and its arguments. If it fails in the new version, the old version stays in use.
test -z "${CHECK-}" || PYTHONPATH=$version "$version/.venv/bin/python" -P -m $CHECK
sync -f "$version"

cd deploy/systemd
install -D -m 644 sysusers.conf /etc/sysusers.d/kvstore.conf
systemd-sysusers /etc/sysusers.d/kvstore.conf
for file in $units *.service.d/*.conf; do
    install -D -m 644 "$file" "/etc/systemd/system/$file"
done
mkdir -p /etc/kvstore/certs
for settings in *.env; do
    test -e "/etc/kvstore/$settings" || install -m 600 "$settings" /etc/kvstore
done

for part; do
    if [ "$part" = store ]; then
        ln -sfn "$version" /opt/kvstore
        ln -sf /opt/kvstore/.venv/bin/kvstore /usr/local/bin/kvstore
    else
        ln -sfn "$version" "/opt/shop-$part"
    fi
done
systemctl daemon-reload
echo "Installed in $version: $*"
