# A new volume for aegis-0, and a pod in which to restore a backup into it: see docs/how-to/deploy.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The name and label that the StatefulSet gives this claim.
  name: data-aegis-0
  labels: {app.kubernetes.io/name: aegis}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 10Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: aegis-restore
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  # As process 1, sleep ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: restore
      image: aegis-replication:local
      command: [sleep, infinity]
      env:
        # For backups that pass through a pipe.
        - {name: TMPDIR, value: /var/lib/aegis}
      # As much as a node has.
      resources:
        requests: {cpu: "1", memory: 2Gi}
        limits: {memory: 2Gi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /var/lib/aegis}
        - {name: backups, mountPath: /var/lib/aegis-backups, readOnly: true}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-aegis-0}
    - name: backups
      persistentVolumeClaim: {claimName: aegis-backups}
