# Takes a backup every hour, and keeps those of the last two days. To take one now:
#   kubectl create job backup-now --from=cronjob/bank-backup

apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: bank-backups # Never label it `app: bank`, because a restore deletes those volumes.
spec:
  accessModes: [ReadWriteOnce]
  # Set storageClassName to storage that would survive the loss of the nodes' disks.
  resources:
    requests:
      storage: 20Gi # Allow for 49 snapshots, plus the backups of earlier cluster IDs.
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: bank-backup
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 3300 # A stuck job would block all later ones.
      template:
        metadata:
          labels: { bank-client: "true" } # For network-policy.yaml.
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: bank # Replace `bank` with your image.
              command: [sixbells, backup, --dir, /backups, --keep, "48"]
              env:
                - name: SIXBELLS_AT
                  value: bank-0.bank:7001,bank-1.bank:7001,bank-2.bank:7001
                - name: SIXBELLS_SECRET
                  value: /secrets/cluster
              resources:
                requests: { cpu: 100m, memory: 256Mi }
                limits: { memory: 256Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: backups, mountPath: /backups }
                - { name: secret, mountPath: /secrets, readOnly: true }
          volumes:
            - name: backups
              persistentVolumeClaim: { claimName: bank-backups }
            - name: secret
              secret: { secretName: bank, defaultMode: 0440 }
