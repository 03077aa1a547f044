# The standby gateway, behind the `redis-standby` Service. See docs/operate/deploy-kubernetes.md for how to fail over.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../active]
nameSuffix: -standby
patches:
  - target: {kind: Deployment}
    patch: |
      - {op: replace, path: /spec/selector/matchLabels/role, value: standby}
      - {op: replace, path: /spec/template/metadata/labels/role, value: standby}
  - target: {kind: Service}
    patch: |
      - {op: replace, path: /spec/selector/role, value: standby}
