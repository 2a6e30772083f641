# Daily backups of the cluster in aegis.yaml. Create the secret aegis-backup-tls first: see docs/how-to/deploy.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: aegis-backups
spec:
  accessModes: [ReadWriteOnce]
  resources:
    # Space for one backup more than --keep.
    requests: {storage: 20Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: aegis-backup
spec:
  # The alert AegisBackupOverdue expects a daily backup.
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A job that hangs would block all later ones.
      activeDeadlineSeconds: 7200
      template:
        metadata:
          # Not the label of the nodes, which their service and disruption budget select.
          labels: {app.kubernetes.io/name: aegis-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: aegis-replication:local
              args: [backup, /var/lib/aegis-backups, --keep, "7"]
              env:
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - name: DOMAIN
                  value: aegis.$(NAMESPACE).svc
                - name: AEGIS_ENDPOINTS
                  value: aegis-0.$(DOMAIN):7480,aegis-1.$(DOMAIN):7480,aegis-2.$(DOMAIN):7480
                - {name: AEGIS_TLS_CERT, value: /etc/aegis/tls/backup.crt}
                # For backups that pass through a pipe.
                - {name: TMPDIR, value: /var/lib/aegis-backups}
              # CRDT objects pass through this memory; keys don't accumulate in it.
              resources:
                requests: {cpu: 100m, memory: 512Mi}
                limits: {memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /var/lib/aegis-backups}
                - {name: tls, mountPath: /etc/aegis/tls, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: aegis-backups}
            - name: tls
              secret: {secretName: aegis-backup-tls, defaultMode: 0440}
