# The shop: the user service, the order service, and the workers. They have no data of their own.
#
# Each has two secrets: its certificate for the store, and its environment, which is KVSTORE_URL and what your payment
# provider and your mailer need. Add these modules to the image, and name them in the commands: --provider, --mailer.
# The secret `customers` has the key that protects personal data. The ConfigMap `cluster` has the id of the store's
# cluster: a new pod remembers nothing, and would otherwise accept any cluster (docs/deploy.md).
apiVersion: apps/v1
kind: Deployment
metadata:
  name: users
spec:
  replicas: 2
  selector:
    matchLabels: {app: users}
  template:
    metadata:
      labels: {app: users, uses: kvstore}
    spec:
      containers:
        - name: users
          image: kvstore
          # --trusted-proxy: the network of the pods, where the Ingress controller runs.
          command: [python, -m, services, users, --host, 0.0.0.0, --insecure, --trusted-proxy, 10.0.0.0/8,
            --metrics-host, 0.0.0.0, --metrics-port, "8005", --erased-list, /erased/accounts]
          env:
            - {name: KVSTORE_CLUSTER_FILE, value: /cluster/id}
          envFrom:
            - secretRef: {name: users}
            - secretRef: {name: customers}
          ports:
            - {name: http, containerPort: 8001}
            - {name: metrics, containerPort: 8005}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          # If the store is full, customers can still read and cancel. That is not a reason to take all pods away.
          readinessProbe:
            httpGet: {path: "/readyz?exclude=writes", port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          # Meanwhile, the proxies learn that this pod ends.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: cluster, mountPath: /cluster, readOnly: true}
            - {name: certs, mountPath: /certs, readOnly: true}
            - {name: erased, mountPath: /erased}
      volumes:
        - name: cluster
          configMap: {name: cluster, optional: true}
        # Each pod has the list of erased accounts, for the time after a restore. A new pod reads it from the store.
        - name: erased
          emptyDir: {}
        - name: certs
          secret: {secretName: users-certs, defaultMode: 0440}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 2
  selector:
    matchLabels: {app: orders}
  template:
    metadata:
      labels: {app: orders, uses: kvstore}
    spec:
      containers:
        - name: orders
          image: kvstore
          command: [python, -m, services, orders, --host, 0.0.0.0, --insecure, --trusted-proxy, 10.0.0.0/8,
            --metrics-host, 0.0.0.0, --metrics-port, "8006"]
          env:
            - {name: KVSTORE_CLUSTER_FILE, value: /cluster/id}
          envFrom:
            - secretRef: {name: orders}
            - secretRef: {name: customers}
          ports:
            - {name: http, containerPort: 8002}
            - {name: metrics, containerPort: 8006}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: "/readyz?exclude=writes", port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: cluster, mountPath: /cluster, readOnly: true}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: cluster
          configMap: {name: cluster, optional: true}
        - name: certs
          secret: {secretName: orders-certs, defaultMode: 0440}
---
# If a worker ends, another one continues its jobs within ten seconds.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 2
  selector:
    matchLabels: {app: worker}
  template:
    metadata:
      labels: {app: worker, uses: kvstore}
    spec:
      containers:
        - name: worker
          image: kvstore
          command: [python, -m, services, worker, --metrics-host, 0.0.0.0, --metrics-port, "8004", --insecure]
          env:
            - {name: KVSTORE_CLUSTER_FILE, value: /cluster/id}
          envFrom:
            - secretRef: {name: worker}
          ports:
            - {name: metrics, containerPort: 8004}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: cluster, mountPath: /cluster, readOnly: true}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: cluster
          configMap: {name: cluster, optional: true}
        - name: certs
          secret: {secretName: worker-certs, defaultMode: 0440}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: users
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: users}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: orders
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: orders}
