# Start with `kvstore-shop demo`, `make run`, or any Procfile runner in the activated .venv. See demo/launch.py for the shared setup.
store: python -m demo.launch kvstore dev --nodes 3 --data-dir data --base-port 7411 --restart-after 5 --admin-key data/access/admin --clients-lock data/clients.lock
users-store: python -m demo.launch --if-two-stores kvstore dev --nodes 3 --data-dir data/users-store --base-port 7511 --restart-after 5 --admin-key data/users-store/access/admin --clients-lock data/clients.lock
redis: python -m demo.launch kvstore redis --listen 127.0.0.1:6380 --endpoints "kvstore://ENDPOINTS?secret_file=data/access/redis"
console: python -m demo.launch kvstore console --listen 127.0.0.1:7400 --dev data
users: python -m demo.launch python -m services.users --port 8001 --metrics-port 8005 --orders-url http://127.0.0.1:8002 --trusted-proxy 127.0.0.1 --no-second-factor --store-credit
orders: python -m demo.launch python -m services.orders --port 8002 --metrics-port 8006 --email-directory data/mail --users-url http://127.0.0.1:8001 --trusted-proxy 127.0.0.1
psp: python -m demo.launch python -m demo sandbox-psp --port 8003 --webhook-url http://127.0.0.1:8002/v1/webhooks/sandbox
worker: python -m demo.launch python -m services.orders worker --metrics-port 8004
pages: python -m demo.launch python -m services.pages --port 8000 --extension demo.page.page:open_demo --console-url http://127.0.0.1:7400
demo: python -m demo.launch python -m demo scenario --redis 127.0.0.1:6380 --pages-url http://127.0.0.1:8000 --console-url http://127.0.0.1:7400 --stay
