# The cluster of the user service: users-kvstore-0 to users-kvstore-2, with secrets of their own.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../../store]
namePrefix: users-
labels:
  - {pairs: {app: users-kvstore}, includeSelectors: true}
patches:
  - target: {kind: StatefulSet}
    patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: kvstore}
      spec:
        template:
          spec:
            containers:
              - name: node
                env:
                  - {name: KVSTORE_URL, valueFrom: {secretKeyRef: {name: users-kvstore-join}}}
                  - {name: KVSTORE_CLUSTER_TOKEN, valueFrom: {secretKeyRef: {name: users-kvstore}}}
            volumes:
              - {name: certs, secret: {secretName: users-kvstore-certs}}
  - target: {kind: NetworkPolicy}
    patch: |
      - {op: replace, path: /spec/ingress/1/from/0/podSelector/matchExpressions/0/values, value: [users]}
      - {op: replace, path: /spec/ingress/3/from/0/podSelector/matchExpressions/0/values, value: [users-backup]}
