apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: hovercraft-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    # Enough for 16 base backups at the default 3 GiB quota, plus 15 days of 3 GiB of requests.
    requests: {storage: 100Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: hovercraft-archiver
spec:
  replicas: 1
  # Only one archiver can write to the directory.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: hovercraft-archiver}
  template:
    metadata:
      labels: {app.kubernetes.io/name: hovercraft-archiver}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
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
        - name: archiver
          image: hovercraft
          args:
            - cluster
            - backup
            - /backups/archive
            - --follow
            - --keep=14d
            - --metrics=0.0.0.0:7408
            - --config=/etc/hovercraft/cluster.toml
          ports:
            - {name: metrics, containerPort: 7408, protocol: TCP}
          # The pod is ready while the archive is less than a minute behind the cluster.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 2
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: configuration, mountPath: /etc/hovercraft, readOnly: true}
            - {name: backups, mountPath: /backups}
      volumes:
        # Only the cluster key can sign the archive.
        - name: configuration
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: hovercraft}
              - secret: {name: hovercraft-key}
        - {name: backups, persistentVolumeClaim: {claimName: hovercraft-backups}}
---
# Lets Prometheus find the archiver, especially while it is behind.
apiVersion: v1
kind: Service
metadata:
  name: hovercraft-archiver
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: hovercraft-archiver}
  ports:
    - {name: metrics, port: 7408, protocol: TCP}
---
# Verifies daily that the archive can be recovered, then discards the result.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: hovercraft-drill
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A hung job would block all later ones.
      activeDeadlineSeconds: 14400
      template:
        metadata:
          labels: {app.kubernetes.io/name: hovercraft-drill}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          # Only pods on the archiver's machine can mount its volume.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {app.kubernetes.io/name: hovercraft-archiver}
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: drill
              image: hovercraft
              args:
                - cluster
                - replay
                - /backups/archive
                - --latest
                - --until=end
                - --out=/var/lib/hovercraft/backup
                # With --config, the drill would fail while the nodes' names don't resolve.
                - --key=/etc/hovercraft/cluster.key
              # It needs as much memory as a node, and disk space for the tables and the backup.
              resources:
                requests: {cpu: 100m, memory: 2Gi, ephemeral-storage: 10Gi}
                limits: {memory: 2Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: configuration, mountPath: /etc/hovercraft, readOnly: true}
                - {name: backups, mountPath: /backups, readOnly: true}
                - {name: work, mountPath: /var/lib/hovercraft}
          volumes:
            - name: configuration
              projected:
                defaultMode: 0440
                sources:
                  - configMap: {name: hovercraft}
                  - secret: {name: hovercraft-key}
            - {name: backups, persistentVolumeClaim: {claimName: hovercraft-backups}}
            - {name: work, emptyDir: {}}
