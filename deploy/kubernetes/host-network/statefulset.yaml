apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hovercraft
spec:
  serviceName: hovercraft
  selector:
    matchLabels: {app.kubernetes.io/name: hovercraft}
  template:
    spec:
      hostNetwork: true
      # The names of the pods then lead to the addresses of their machines.
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: node
