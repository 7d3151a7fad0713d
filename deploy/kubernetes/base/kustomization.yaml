apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml, statefulset.yaml, disruption-budget.yaml, archive.yaml]
images:
  # Add `newName` with the name of the image in your registry.
  - {name: hovercraft, newTag: 0.2.0}
# After changing the image, the configuration or the key, run ../update.
configMapGenerator:
  - {name: hovercraft, files: [cluster.toml]}
secretGenerator:
  # Create the file with `hovercraft key new cluster.key`.
  - {name: hovercraft-key, files: [cluster.key]}
