# Nodes use the network of their machines, and its multicast. The namespace must permit `hostNetwork`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
patches:
  - path: statefulset.yaml
configMapGenerator:
  - {name: hovercraft, behavior: replace, files: [cluster.toml]}
