apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [service.yaml, statefulset.yaml, disruption-budget.yaml, backup.yaml]
images:
  # Add `newName` with the name of the image in your registry.
  - {name: hovercraft, newTag: 0.1.0}
  # Backups need a shell, which the image of the nodes does not have.
  - {name: busybox, newTag: 1.37.0}
# After a change of the image, the configuration or the key, run ../update.
configMapGenerator:
  - {name: hovercraft, files: [cluster.toml]}
  - {name: hovercraft-backup, files: [store-backup]}
secretGenerator:
  # Create the file with `hovercraft key new cluster.key`.
  - {name: hovercraft-key, files: [cluster.key]}
