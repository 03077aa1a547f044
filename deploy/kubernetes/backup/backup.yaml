# Continuous backup to a dedicated volume. The `backup` Secret contains KVSTORE_URL and KVSTORE_WRITE_KEYS, which
# encrypts and signs the backups.
# No probes are needed, because the nodes raise an alarm if the backup lags or fails.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: backup
spec:
  serviceName: backup
  replicas: 1
  selector:
    matchLabels: {app: backup}
  template:
    metadata:
      labels: {app: backup}
    spec:
      affinity:
        # Prefer a machine that runs no store node.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: kvstore}
      containers:
        - name: backup
          image: kvstore
          command:
            - sh
            - -c
            - |
              while sleep 1d; do nice kvstore backup --check --alarm /data/store; done &
              exec kvstore backup --follow /data/store --keep 7d
          envFrom:
            - secretRef: {name: backup}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: certs, mountPath: /certs, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: backup-certs, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        # Set a storageClassName whose disks fail independently of the nodes' disks.
        accessModes: [ReadWriteOnce]
        # Nine base backups of a store at its quota (16 GiB), plus room for eight days of changes.
        resources:
          requests: {storage: 200Gi}
