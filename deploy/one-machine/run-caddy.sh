#!/bin/sh
# Usage: run-caddy.sh CADDY CADDYFILE
# Runs Caddy with the syntax that its version accepts. This is checked at every start, so Caddy can be upgraded freely.
set -eu

export SHOP_BUFFER_RESPONSES='response_buffers unlimited'
"$1" adapt --config /dev/stdin --adapter caddyfile > /dev/null 2>&1 <<END || unset SHOP_BUFFER_RESPONSES
localhost {
    reverse_proxy {
        $SHOP_BUFFER_RESPONSES
    }
}
END

exec "$1" run --config "$2" --adapter caddyfile
