# Nodes that replicate Redis, and their front ends. Both need the image with a Redis server.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base, front-ends.yaml]
images:
  # Set `newName` to the name of the image in your registry.
  - {name: hovercraft, newName: hovercraft-redis, newTag: 0.2.0}
patches:
  - target: {kind: StatefulSet, name: hovercraft}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --app=redis}
configMapGenerator:
  - {name: hovercraft-redis, files: [redis.toml]}
secretGenerator:
  # ../../README.md shows how to create the files. The front ends never get the cluster's key.
  - {name: hovercraft-redis-key, files: [redis.key, password.key]}
