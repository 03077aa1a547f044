# Gives the user service a cluster of its own, u1 to u3, with a CA of its own. Use it from the first start on:
#
#     docker compose --file deploy/container/compose.yaml --file deploy/container/two-clusters.yaml up --build --detach
x-after-certs: &after-certs
  depends_on:
    users-certs: {condition: service_completed_successfully}

x-node: &node
  <<: *after-certs
  extends: {file: compose.yaml, service: n1}
  environment:
    KVSTORE_CLUSTER_TOKEN: users
    PEERS: u1=u1:7411/u1:7421,u2=u2:7411/u2:7421,u3=u3:7411/u3:7421

services:
  users-certs:
    extends: {file: compose.yaml, service: access}
    restart: "no"
    volumes: ["users-certs:/certs"]
    command:
      - sh
      - -ec
      - |
        test -e /certs/ca.pem || kvstore certs init --certs /certs
        for node in u1 u2 u3; do
          test -e /certs/$$node.pem || kvstore certs node $$node --address $$node --certs /certs
        done
        for name in admin backup users; do
          test -e /certs/$$name.pem || kvstore certs client $$name --certs /certs
        done
        for name in u1 u2 u3 admin backup users; do
          mkdir -p /certs/for/$$name
          cp -p /certs/ca.pem /certs/$$name.pem /certs/$$name.key /certs/for/$$name
        done

  access:
    command:
      - sh
      - -c
      - |
        kvstore access add admin --admin --certificate
        kvstore access add redis --read-write redis/ --certificate
        exec python -m services access --service orders
  users-access:
    <<: *after-certs
    extends: {file: compose.yaml, service: access}
    environment:
      KVSTORE_URL: kvstore://u1:7421,u2:7421,u3:7421?ca=/certs/ca.pem&certificate=/certs/admin.pem
    volumes:
      - {type: volume, source: users-certs, target: /certs, read_only: true, volume: {subpath: for/admin}}
    command:
      - sh
      - -c
      - |
        kvstore access add admin --admin --certificate
        exec python -m services access --service users

  u1:
    <<: *node
    hostname: u1
    volumes:
      - {type: volume, source: users-certs, target: /certs, read_only: true, volume: {subpath: for/u1}}
      - u1:/data
  u2:
    <<: *node
    hostname: u2
    volumes:
      - {type: volume, source: users-certs, target: /certs, read_only: true, volume: {subpath: for/u2}}
      - u2:/data
  u3:
    <<: *node
    hostname: u3
    volumes:
      - {type: volume, source: users-certs, target: /certs, read_only: true, volume: {subpath: for/u3}}
      - u3:/data
  users-backup:
    <<: *after-certs
    extends: {file: compose.yaml, service: backup}
    environment:
      KVSTORE_URL: kvstore://u1:7421,u2:7421,u3:7421?ca=/certs/ca.pem&certificate=/certs/backup.pem
    volumes:
      - {type: volume, source: users-certs, target: /certs, read_only: true, volume: {subpath: for/backup}}
      - users-backup:/data

  users:
    <<: *after-certs
    volumes:
      - {type: volume, source: users-certs, target: /certs, read_only: true, volume: {subpath: for/users}}
    environment:
      KVSTORE_URL: kvstore://u1:7421,u2:7421,u3:7421?ca=/certs/ca.pem&certificate=/certs/users.pem

volumes:
  users-certs:
  users-backup:
  u1:
  u2:
  u3:
