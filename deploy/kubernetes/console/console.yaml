# The web console: kubectl --namespace shop port-forward deployment/console 7400
#
# The `console` Secret contains KVSTORE_URL, and `console-certs` only ca.pem. Users sign in with their own access keys.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: console
spec:
  replicas: 1
  selector:
    matchLabels: {app: console}
  template:
    metadata:
      labels: {app: console}
    spec:
      containers:
        - name: console
          image: kvstore
          command: [kvstore, console, --listen, "127.0.0.1:7400"]
          envFrom:
            - secretRef: {name: console}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: console-certs, defaultMode: 0440}
