# Nodes use the host network, including its multicast. The namespace must allow `hostNetwork`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
patches:
  - path: statefulset.yaml
configMapGenerator:
  - {name: hovercraft, behavior: replace, files: [cluster.toml]}
