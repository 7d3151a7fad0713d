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
      # Pod names then resolve to their hosts' addresses.
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: node
