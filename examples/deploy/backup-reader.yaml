# A temporary pod from which you can copy the scheduled backups. Delete it afterwards: while it has the
# volume, a backup job cannot start on another machine.

apiVersion: v1
kind: Pod
metadata:
  name: backup-reader
  labels: { app: backup-reader }
spec:
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: reader
      image: bank # Replace `bank` with your image.
      command: [sh, -c, 'trap exit TERM; while sleep 1; do :; done']
      resources:
        requests: { cpu: 100m, memory: 256Mi }
        limits: { memory: 256Mi }
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: { drop: [ALL] }
      volumeMounts:
        - { name: backups, mountPath: /backups, readOnly: true }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - name: tmp # Holds a backup while it is verified.
      emptyDir: {}
    - name: backups
      persistentVolumeClaim: { claimName: bank-backups }
