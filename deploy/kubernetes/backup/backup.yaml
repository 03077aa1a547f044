# Saves every change of the store on a volume of its own. The secret `backup` has KVSTORE_URL, and KVSTORE_WRITE_KEYS,
# which encrypts and signs the backups. If it still has the RECIPIENT of 2.0.0, a missing write key is an error.
# There are no probes: the nodes raise an alarm if the backup is late or has failed.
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
        # If there is a machine without a node, the backup should be there.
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
            - exec kvstore backup --follow /data/store --keep 7d ${RECIPIENT:+--recipient "$RECIPIENT"}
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
        # Give it a storageClassName whose disks do not fail together with those of the nodes.
        accessModes: [ReadWriteOnce]
        # Nine bases of a store at its quota (16 GiB), and some room for the changes of eight days.
        resources:
          requests: {storage: 200Gi}
