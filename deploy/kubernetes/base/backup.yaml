apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: hovercraft-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    # It holds one backup more than BACKUPS_KEPT, each as large as the default quota of 3 GiB.
    requests: {storage: 50Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: hovercraft-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A job that hangs would prevent all later ones.
      activeDeadlineSeconds: 14400
      template:
        metadata:
          labels: {app.kubernetes.io/name: hovercraft-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          # Each container starts only if the one before it has succeeded.
          initContainers:
            - name: backup
              image: hovercraft
              args: [cluster, backup, /work/backup, --config=/etc/hovercraft/cluster.toml]
              resources:
                requests: {cpu: 100m, memory: 256Mi}
              securityContext: &confined
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: configuration, mountPath: /etc/hovercraft, readOnly: true}
                - {name: work, mountPath: /work}
            # Loads the backup into the service, and restores it to a temporary volume.
            - name: drill
              image: hovercraft
              args: [cluster, restore, /work/backup, --config=/etc/hovercraft/cluster.toml, --id=1]
              # It needs as much memory as a node, and disk space for the backup and the restored data.
              resources:
                requests: {cpu: 100m, memory: 2Gi, ephemeral-storage: 7Gi}
                limits: {memory: 2Gi}
              securityContext: *confined
              volumeMounts:
                - {name: configuration, mountPath: /etc/hovercraft, readOnly: true}
                - {name: work, mountPath: /work}
                - {name: drill, mountPath: /var/lib/hovercraft}
          containers:
            - name: store
              image: busybox
              command: [sh, /script/store-backup, /work/backup, /backups]
              env:
                - {name: BACKUPS_KEPT, value: "14"}
              resources:
                requests: {cpu: 100m, memory: 64Mi}
              securityContext: *confined
              volumeMounts:
                - {name: script, mountPath: /script, readOnly: true}
                - {name: work, mountPath: /work}
                - {name: backups, mountPath: /backups}
          volumes:
            # Only the key of the cluster can sign a backup.
            - name: configuration
              projected:
                defaultMode: 0440
                sources:
                  - configMap: {name: hovercraft}
                  - secret: {name: hovercraft-key}
            - {name: script, configMap: {name: hovercraft-backup}}
            - {name: work, emptyDir: {}}
            - {name: drill, emptyDir: {}}
            - {name: backups, persistentVolumeClaim: {claimName: hovercraft-backups}}
