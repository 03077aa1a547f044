# The store: three nodes, kvstore-0 to kvstore-2, each with its own volume.

# Gives each node a stable DNS name, such as kvstore-0.kvstore.
apiVersion: v1
kind: Service
metadata:
  name: kvstore
  labels: {app: kvstore}
spec:
  clusterIP: None
  # The nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: kvstore}
  ports:
    - {name: peers, port: 7411}
    - {name: clients, port: 7421}
    - {name: metrics, port: 7441}
---
# Evict one node at a time, so that the cluster keeps its quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvstore
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kvstore}
---
# Lists nodes that must rejoin after losing their disk, such as "kvstore-2". Clear it once they have joined.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvstore
data:
  JOIN: ""
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvstore
spec:
  serviceName: kvstore
  replicas: 3
  # Start the pods together, because none becomes ready without a quorum.
  podManagementPolicy: Parallel
  # Let each node settle before a rolling update moves on to the next.
  minReadySeconds: 10
  selector:
    matchLabels: {app: kvstore}
  template:
    metadata:
      labels: {app: kvstore}
    spec:
      # A graceful shutdown transfers leadership and drains requests in under 10 s.
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: kvstore}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: kvstore}
      containers:
        - name: node
          image: kvstore
          command:
            - sh
            - -c
            - |
              # The initial members are the StatefulSet's first three pods, even after others join.
              set=${NAME%-*} peers=
              for node in $set-0 $set-1 $set-2; do peers=$peers,$node=$node.$set:7411/$node.$set:7421; done
              case " $JOIN " in
                *" $NAME "*) start="join" ;;
                *) start="serve --peers ${peers#,}" ;;
              esac
              exec kvstore $start --name "$NAME" --data-dir /data/node --certs /certs \
                --listen 0.0.0.0:7411 --advertise "$NAME.$set:7411" \
                --client-listen 0.0.0.0:7421 --client-advertise "$NAME.$set:7421" \
                --http-listen 0.0.0.0:7441
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: JOIN
              valueFrom: {configMapKeyRef: {name: kvstore, key: JOIN}}
            # A URL with an admin key, needed only while a node joins.
            - name: KVSTORE_URL
              valueFrom: {secretKeyRef: {name: kvstore-join, key: url, optional: true}}
            - name: KVSTORE_CLUSTER_TOKEN
              valueFrom: {secretKeyRef: {name: kvstore, key: token}}
            # A new cluster admits only this certificate, even if it forms by accident because all volumes are empty.
            - {name: KVSTORE_ADMIN_CERTIFICATE, value: admin}
          ports:
            - {name: peers, containerPort: 7411}
            - {name: clients, containerPort: 7421}
            - {name: metrics, containerPort: 7441}
          # Replaying a long log at startup can take minutes.
          startupProbe:
            httpGet: {path: /livez, port: metrics, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 240
          livenessProbe:
            httpGet: {path: /livez, port: metrics, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          # No CPU limit, because a throttled leader can lose its leadership.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: kvstore-certs, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # Three times the store's --quota (16 GiB), leaving room for the log and for data pinned by a running backup.
        resources:
          requests: {storage: 50Gi}
