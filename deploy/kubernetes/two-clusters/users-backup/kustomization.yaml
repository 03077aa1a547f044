# The backup of the cluster of the user service, with secrets of its own.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../backup]
namePrefix: users-
labels:
  - {pairs: {app: users-backup}, includeSelectors: true}
patches:
  - target: {kind: StatefulSet}
    patch: |
      - {op: replace, path: /spec/template/spec/containers/0/envFrom/0/secretRef/name, value: users-backup}
      - {op: replace, path: /spec/template/spec/volumes/0/secret/secretName, value: users-backup-certs}
