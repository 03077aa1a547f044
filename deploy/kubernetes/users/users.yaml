# The user service. The secret `users` is its environment: KVSTORE_URL, USERS_MASTER_KEY, USERS_EVENTS_SECRET, and
# MAIL_URL (docs/shop/emails.md). Without MAIL_URL, emails are only files in /tmp/mail, which are lost with the pod.
# The ConfigMap `cluster` has the id of its store: a new pod remembers nothing, and would otherwise accept any cluster.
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
      labels: {app: users}
    spec:
      containers:
        - name: users
          image: kvstore
          # --trusted-proxy: the network of the pods, where the Ingress controller runs.
          command: [python, -m, services.users, --host, 0.0.0.0, --insecure, --trusted-proxy, 10.0.0.0/8,
            --metrics-host, 0.0.0.0, --metrics-port, "8005", --erased-list, /erased/accounts,
            --orders-url, "http://orders", --shop-url, "https://shop.example", --email-directory, /tmp/mail]
          env:
            - {name: KVSTORE_CLUSTER_FILE, value: /cluster/users}
          envFrom:
            - secretRef: {name: users}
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: users
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: users}
