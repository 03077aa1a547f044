store: kvstore dev --nodes 3 --data-dir data --base-port 7411 --restart-after 5 --admin-key data/access/admin
redis: kvstore redis --listen 127.0.0.1:6380 --endpoints "kvstore://127.0.0.1:7421,127.0.0.1:7422?secret_file=data/access/redis"
users: python -m services users --no-second-factor --port 8001 --metrics-port 8005 --trusted-proxy 127.0.0.1
orders: python -m services orders --port 8002 --metrics-port 8006 --trusted-proxy 127.0.0.1
psp: python -m services sandbox-psp --port 8003 --webhook-url http://127.0.0.1:8002/v1/webhooks/sandbox
worker: python -m services worker --metrics-port 8004
pages: python -m services pages --port 8000 --demo data
demo: python -m services demo --redis 127.0.0.1:6380 --pages-url http://127.0.0.1:8000 --stay
