# The Redis gateway (docs/store/redis.md). Clients connect with an access key: rediss://NAME:SECRET@redis:6379.
#
# The `redis` Secret contains KVSTORE_URL. `redis-certs` contains ca.pem, the client certificate `redis` (presented to
# the nodes) and the server certificate `redis-server` (presented to Redis clients).
apiVersion: apps/v1
kind: Deployment
metadata:
  name: redis
spec:
  # Scan cursors are local to a gateway, and scripts that share keys are slower across several gateways.
  replicas: 1
  selector:
    matchLabels: {app: redis, role: active}
  template:
    metadata:
      labels: {app: redis, role: active}
    spec:
      terminationGracePeriodSeconds: 30
      # A gateway holds no data, so reschedule it after a machine failure without the default five-minute wait.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 10}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: redis}
      containers:
        - name: redis
          image: kvstore
          # Behind a sidecar every client appears to be local. --auth requires an access key even then.
          command: [kvstore, redis, --listen, "0.0.0.0:6379", --certificate, /certs/redis-server.pem, --auth, --http-listen, "0.0.0.0:7442"]
          envFrom:
            - secretRef: {name: redis}
          ports:
            - {name: redis, containerPort: 6379}
            - {name: probes, containerPort: 7442}
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            periodSeconds: 5
            timeoutSeconds: 5
          # The Service has to stop sending new connections before the gateway closes its port.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          # In the worst case, connections use 1 GiB in total and each of the 8 script processes another 1 GiB. With a
          # lower limit, a single access key could get the pod OOM-killed.
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 10Gi}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: redis-certs, defaultMode: 0440}
---
apiVersion: v1
kind: Service
metadata:
  name: redis
spec:
  selector: {app: redis, role: active}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
