apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hovercraft-redis
spec:
  # Front ends are stateless, but Sentinel clients need a list of stable names.
  serviceName: hovercraft-sentinel
  replicas: 3
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {app.kubernetes.io/name: hovercraft-redis}
  template:
    metadata:
      labels: {app.kubernetes.io/name: hovercraft-redis}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # With a second spread constraint, the scheduler would ignore both on machines without a zone.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: hovercraft-redis}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: hovercraft-redis}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: front-end
          image: hovercraft
          args:
            - redis
            - --config=/etc/hovercraft/redis.toml
            - --listen=0.0.0.0:6379
            - --password=default=/etc/hovercraft/password.key
            # This relies on a pod network that is encrypted, or that only you can read. Otherwise
            # replace it with --tls-cert and --tls-key, and give the probe's redis-cli --tls.
            - --trusted-network
          env:
            # For the readiness probe.
            - name: REDISCLI_AUTH
              valueFrom:
                secretKeyRef: {name: hovercraft-redis-key, key: password.key}
          ports:
            - {name: redis, containerPort: 6379, protocol: TCP}
          # A front end opens its port only once a node's name resolves.
          startupProbe:
            tcpSocket: {port: redis}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # Independent of the nodes, because a restart can't fix a lost majority.
          livenessProbe:
            tcpSocket: {port: redis}
            timeoutSeconds: 3
            failureThreshold: 6
          # A front end that can't reach a majority returns an error.
          readinessProbe:
            exec: {command: [/usr/bin/redis-cli, -e, ping]}
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: configuration, mountPath: /etc/hovercraft, readOnly: true}
      volumes:
        - name: configuration
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: hovercraft-redis}
              - secret: {name: hovercraft-redis-key}
---
# A single address for ordinary clients, which routes to a ready front end.
apiVersion: v1
kind: Service
metadata:
  name: hovercraft-redis
spec:
  selector: {app.kubernetes.io/name: hovercraft-redis}
  ports:
    - {name: redis, port: 6379, protocol: TCP}
---
# Names such as hovercraft-redis-1.hovercraft-sentinel, for Sentinel clients.
apiVersion: v1
kind: Service
metadata:
  name: hovercraft-sentinel
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: hovercraft-redis}
  ports:
    - {name: redis, port: 6379, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: hovercraft-redis
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: hovercraft-redis}
