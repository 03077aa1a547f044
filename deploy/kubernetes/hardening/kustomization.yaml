apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - {path: pods.yaml, target: {kind: StatefulSet}}
  - {path: pods.yaml, target: {kind: Deployment}}
