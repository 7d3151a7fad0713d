apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: hovercraft
spec:
  serviceName: hovercraft
  replicas: 3
  # A pod's ordinal is its node ID.
  ordinals: {start: 1}
  # The first pod cannot become ready alone.
  podManagementPolicy: Parallel
  # With `Parallel`, a rolling update deletes a ready pod while another is down, and a disruption
  # budget does not prevent that. The ../update script replaces the pods instead.
  updateStrategy: {type: OnDelete}
  minReadySeconds: 5
  selector:
    matchLabels: {app.kubernetes.io/name: hovercraft}
  template:
    metadata:
      labels: {app.kubernetes.io/name: hovercraft}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: hovercraft}
      # With `DoNotSchedule`, no pod would start on machines without a zone label.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: hovercraft}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: hovercraft
          args: [node, --config, /etc/hovercraft/cluster.toml, --id, $(NODE_ID)]
          env:
            - name: NODE_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
          ports:
            - {name: requests, containerPort: 7400, protocol: UDP}
            - {name: peers, containerPort: 7401, protocol: UDP}
            - {name: metrics, containerPort: 7409, protocol: TCP}
          # A node responds only after it has read its log.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          # Independent of the other nodes, because a restart can't fix a lost majority.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 3
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
          # A CPU limit would pause the leader for long enough to cause elections.
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: configuration, mountPath: /etc/hovercraft, readOnly: true}
            - {name: data, mountPath: /var/lib/hovercraft}
      volumes:
        - name: configuration
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: hovercraft}
              - secret: {name: hovercraft-key}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # The default quota is derived from this size: about 3 GiB. Scale archive.yaml to match.
          requests: {storage: 10Gi}
