apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hovercraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: hovercraft}
