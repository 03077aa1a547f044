# Three nodes with backup, console and Redis gateways, the shop, and a proxy:
#
#     docker compose --file deploy/container/compose.yaml up --build --detach
#     curl --insecure https://orders.localhost:8443/v1/products
#
# For testing and evaluation only, because three replicas on one machine can fail together. See
# docs/operate/deploy-systemd.md for a three-machine deployment. Each container mounts only the subdirectories of the
# `certs` volume that hold its own key and secrets.
name: shop

# Defaults for all store and shop processes.
x-process: &process
  image: kvstore
  # The `certs` service builds the image. A public image with this name would be unrelated.
  pull_policy: never
  # This covers reboots too. A node that refuses to start is retried indefinitely, which is harmless.
  restart: unless-stopped
  # Let in-flight requests finish before the process is killed.
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 16384

x-node: &node
  <<: *process
  depends_on:
    certs: {condition: service_completed_successfully}
  environment:
    KVSTORE_CLUSTER_TOKEN: shop
    # A new cluster admits only this certificate, even if it forms by accident because all volumes are empty.
    KVSTORE_ADMIN_CERTIFICATE: admin
    PEERS: n1=n1:7411/n1:7421,n2=n2:7411/n2:7421,n3=n3:7411/n3:7421
  # The container's host name is the name of the node.
  command:
    - sh
    - -c
    - exec kvstore serve --name "$$(hostname)" --data-dir /data/node --certs /certs --peers "$$PEERS" --http-listen 0.0.0.0:7441
  healthcheck:
    test: [CMD, curl, --fail, --silent, --cacert, /certs/ca.pem, "https://localhost:7441/readyz"]
    interval: 10s
    start_period: 30s

x-service: &service
  <<: *process
  # Services then find their secrets in /data/secrets.
  working_dir: /
  # The store rejects a client until its access key exists.
  depends_on:
    access: {condition: service_completed_successfully}

services:
  # Generates the certificates and secrets on first start.
  certs:
    <<: *process
    build: {context: ../.., dockerfile: deploy/container/Containerfile}
    restart: "no"
    volumes: ["certs:/certs"]
    command:
      - sh
      - -ec
      - |
        test -e /certs/ca.pem || kvstore certs init --certs /certs
        for node in n1 n2 n3; do
          test -e /certs/$$node.pem || kvstore certs node $$node --address $$node --certs /certs
        done
        for name in admin backup redis users orders worker pages; do
          test -e /certs/$$name.pem || kvstore certs client $$name --certs /certs
        done
        test -e /certs/proxy.pem || kvstore certs server proxy --certs /certs \
          --address localhost --address users.localhost --address orders.localhost
        test -e /certs/console.pem || kvstore certs server console --certs /certs --address localhost
        test -e /certs/redis-server.pem || kvstore certs server redis-server --certs /certs \
          --address localhost --address redis --address redis-standby
        for name in n1 n2 n3 admin backup console redis users orders worker pages proxy; do
          mkdir -p /certs/for/$$name
          cp -p /certs/ca.pem /certs/$$name.pem /certs/$$name.key /certs/for/$$name
        done
        cp -p /certs/redis-server.pem /certs/redis-server.key /certs/for/redis
        secret() {
          file=/certs/$$1 && shift
          test -s $$file || (umask 077 && python -c 'import secrets; print(secrets.token_hex(32))' > $$file)
          for name; do mkdir -p /certs/secrets/$$name && cp -p $$file /certs/secrets/$$name; done
        }
        secret USERS_MASTER_KEY users
        secret ORDERS_MASTER_KEY orders worker
        secret USERS_EVENTS_SECRET users orders
        secret STORE_CREDIT_SECRET users orders worker
        secret PAGES_SECRET pages

  # Creates a certificate-authenticated access key for each program, unless it already exists.
  access:
    <<: *process
    restart: on-failure
    depends_on:
      certs: {condition: service_completed_successfully}
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/admin.pem
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/admin}}
    command:
      - sh
      - -c
      - |
        kvstore health --timeout 120
        kvstore access add redis --read-write redis/ --certificate
        exec python -m services access

  n1:
    <<: *node
    hostname: n1
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/n1}}
      - n1:/data
  n2:
    <<: *node
    hostname: n2
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/n2}}
      - n2:/data
  n3:
    <<: *node
    hostname: n3
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/n3}}
      - n3:/data

  # Continuous backup. Set BACKUP_WRITE_KEYS to encrypt and sign the files.
  backup:
    <<: *service
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/backup.pem
      KVSTORE_WRITE_KEYS: ${BACKUP_WRITE_KEYS:-}
      # Not a setting. The follower must see a key that was put here, so that it fails instead of writing plaintext.
      RECIPIENT: ${BACKUP_RECIPIENT:-}
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/backup}}
      - backup:/data
    command: kvstore backup --follow /data/store --keep 7d
  # https://localhost:7400. The certificate is only presented to browsers; users sign in with their own access keys.
  console:
    <<: *service
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/console}}
    ports: ["127.0.0.1:7400:7400"]
    command: kvstore console --listen 0.0.0.0:7400 --certificate /certs/console.pem
  # Redis clients connect with an access key: rediss://NAME:SECRET@localhost:6380, or @redis:6379 from a container.
  redis: &redis
    <<: *service
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/redis.pem&cluster_file=/data/cluster-id
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/redis}}
      - redis:/data
    ports: ["127.0.0.1:6380:6379"]
    command: kvstore redis --listen 0.0.0.0:6379 --certificate /certs/redis-server.pem --auth --http-listen 127.0.0.1:7442
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:7442/readyz"]
      interval: 10s
      start_period: 30s
  # Use this gateway only while the active one is unavailable: @localhost:6381, or @redis-standby:6379.
  redis-standby:
    <<: *redis
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/redis}}
      - redis-standby:/data
    ports: ["127.0.0.1:6381:6379"]

  users:
    <<: *service
    image: ${USERS_IMAGE:-kvstore}
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/users}}
      - {type: volume, source: certs, target: /data/secrets, read_only: true, volume: {subpath: secrets/users}}
      - users:/data
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/users.pem
      SHOP_RATE_LIMIT: ${SHOP_RATE_LIMIT:-}
      SHOP_LANGUAGE: ${SHOP_LANGUAGE:-en}
      MAIL_URL: ${MAIL_URL:-}  # docs/shop/emails.md
      SHOP_URL: ${SHOP_URL:-https://localhost:8443}
    networks:
      default: {ipv4_address: 172.30.74.3}
    command: >
      python -m services.users --orders-url http://orders:8002 --host 0.0.0.0 --insecure --metrics-port 8005
      --trusted-proxy 172.30.74.2 --trusted-proxy 172.30.74.5 --store-credit
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:8001/readyz?exclude=writes"]
      interval: 10s
      start_period: 30s
  orders:
    <<: *service
    image: ${ORDERS_IMAGE:-kvstore}
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/orders}}
      - {type: volume, source: certs, target: /data/secrets, read_only: true, volume: {subpath: secrets/orders}}
      - orders:/data
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/orders.pem
      SHOP_RATE_LIMIT: ${SHOP_RATE_LIMIT:-}
      SHOP_LANGUAGE: ${SHOP_LANGUAGE:-en}
      MAIL_URL: ${MAIL_URL:-}  # docs/shop/emails.md
      SHOP_URL: ${SHOP_URL:-https://localhost:8443}
      ORDER_UNITS: ${ORDER_UNITS:-}  # the maximum quantity of one product in an order
      PAYMENT_PROVIDERS: bank_transfer store_credit
      BANK_TRANSFER_INSTRUCTIONS: ${BANK_TRANSFER_INSTRUCTIONS:-This shop has no bank account. Send no money.}
      BANK_TRANSFER_IMAGE: ${BANK_TRANSFER_IMAGE:-}  # docs/shop/payments.md
      STORE_CREDIT_URL: http://users:8001
    networks:
      default: {ipv4_address: 172.30.74.4}
    command: >
      python -m services.orders --users-url http://users:8001 --host 0.0.0.0 --insecure --metrics-port 8006
      --trusted-proxy 172.30.74.2 --trusted-proxy 172.30.74.5
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:8002/readyz?exclude=writes"]
      interval: 10s
      start_period: 5m  # the whole catalogue is loaded at startup
  worker:
    <<: *service
    image: ${ORDERS_IMAGE:-kvstore}
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/worker}}
      - {type: volume, source: certs, target: /data/secrets, read_only: true, volume: {subpath: secrets/worker}}
      - worker:/data
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/worker.pem
      PAYMENT_PROVIDERS: bank_transfer store_credit
      BANK_TRANSFER_INSTRUCTIONS: ${BANK_TRANSFER_INSTRUCTIONS:-This shop has no bank account. Send no money.}
      STORE_CREDIT_URL: http://users:8001
    command: python -m services.orders worker --metrics-port 8004
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:8004/readyz"]
      interval: 10s
      start_period: 30s
  pages:
    <<: *service
    image: ${PAGES_IMAGE:-kvstore}
    volumes:
      - {type: volume, source: certs, target: /certs, read_only: true, volume: {subpath: for/pages}}
      - {type: volume, source: certs, target: /data/secrets, read_only: true, volume: {subpath: secrets/pages}}
      - pages:/data
    environment:
      KVSTORE_URL: kvstore://n1:7421,n2:7421,n3:7421?ca=/certs/ca.pem&certificate=/certs/pages.pem
      BANK_TRANSFER_IMAGE: ${BANK_TRANSFER_IMAGE:-}  # docs/shop/payments.md
      SHOP_RATE_LIMIT: ${SHOP_RATE_LIMIT:-}
      SHOP_LANGUAGE: ${SHOP_LANGUAGE:-en}
    networks:
      default: {ipv4_address: 172.30.74.5}
    command: >
      python -m services.pages --users-url http://users:8001 --orders-url http://orders:8002 --host 0.0.0.0 --insecure
      --public-url ${SHOP_URL:-https://localhost:8443} --trusted-proxy 172.30.74.2 --metrics-port 8007
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://localhost:8000/readyz?exclude=orders"]
      interval: 10s
      start_period: 30s

  proxy:
    # Before 1.29.8, compressed HTTP/2 headers can exhaust the memory (CVE-2026-49975).
    image: nginxinc/nginx-unprivileged:1.30
    # The same user as the other containers, because it owns the TLS key.
    user: "10001"
    sysctls:
      net.ipv4.ip_unprivileged_port_start: 0
    restart: unless-stopped
    read_only: true
    # Request bodies, unread responses and uploads cannot take space from each other, or from the cache in /tmp.
    # Each has more than one address can fill.
    tmpfs:
      - /tmp:mode=1777
      - /tmp/client_body:mode=1777,size=320m
      - /tmp/proxy:mode=1777,size=512m
      - /var/lib/nginx/uploads:mode=1777,size=640m
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # No dependency on the services, so that the proxy still serves the others when one is down.
    depends_on:
      certs: {condition: service_completed_successfully}
    ports: ["8443:443"]
    networks:
      default: {ipv4_address: 172.30.74.2}
    volumes:
      - {type: volume, source: certs, target: /etc/nginx/certs, read_only: true, volume: {subpath: for/proxy}}
      - ../nginx/shop.conf:/etc/nginx/conf.d/default.conf:ro
      - ../nginx/busy.html:/etc/nginx/conf.d/busy.html:ro
      - ./nginx.conf:/etc/nginx/nginx.conf:ro
      - ./services.conf:/etc/nginx/conf.d/services.conf:ro

networks:
  default:
    ipam:
      # Dynamic addresses come from `ip_range`, so no container can be assigned a trusted proxy's address.
      config: [{subnet: 172.30.74.0/24, ip_range: 172.30.74.128/25}]

volumes:
  certs:
  n1:
  n2:
  n3:
  backup:
  redis:
  redis-standby:
  users:
  orders:
  worker:
  pages:
