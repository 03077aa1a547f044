# The gateway for Redis programs (docs/store/redis.md): rediss://NAME:SECRET@redis:6379, with an access key of the cluster.
#
# The secret `redis` has KVSTORE_URL. `redis-certs` has ca.pem, the certificate `redis` that the gateways show to the
# nodes, and the certificate `redis-server` that they show to programs.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: redis
spec:
  # A scan needs the gateway at which it began, and scripts on the same keys are slower through several gateways.
  replicas: 1
  selector:
    matchLabels: {app: redis, role: active}
  template:
    metadata:
      labels: {app: redis, role: active}
    spec:
      terminationGracePeriodSeconds: 30
      # A gateway holds no data. If its machine is lost, it need not wait for the usual five minutes to start elsewhere.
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
          # Behind a sidecar, every client seems to be on this machine. With --auth, it needs an access key all the same.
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
          # Connections may hold 1 GiB together, and so may each of the 8 processes for scripts. Usual ones need far less.
          # With a lower limit, the clients of one access key could get the whole pod killed.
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
