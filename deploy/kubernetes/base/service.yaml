apiVersion: v1
kind: Service
metadata:
  name: hovercraft
spec:
  # Clients talk to all nodes, so there is nothing to balance.
  clusterIP: None
  # A node becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: hovercraft}
  ports:
    - {name: requests, port: 7400, protocol: UDP}
    - {name: metrics, port: 7409, protocol: TCP}
