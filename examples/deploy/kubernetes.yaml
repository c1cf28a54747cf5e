# Three nodes in Kubernetes: bank-0, bank-1 and bank-2. Each keeps its name and its volume when its pod is replaced.

apiVersion: v1
kind: Service # For the members, Prometheus and operators. It also leads to pods that are not ready, so clients use the next one.
metadata:
  name: bank
  labels: { app: bank }
spec:
  clusterIP: None # Each pod gets a name of its own, such as bank-0.bank. PEERS needs these names.
  # No node is ready before there is a leader. If only ready nodes had names, they could not find each other to elect one.
  publishNotReadyAddresses: true
  selector: { app: bank }
  ports:
    - { name: node, port: 7001 }
    - { name: http, port: 8080 }
    - { name: admin, port: 9001 }
---
apiVersion: v1
kind: Service # For clients. It leads only to pods that are ready.
metadata:
  name: bank-clients
  labels: { app: bank-clients }
spec:
  selector: { app: bank }
  ports:
    - { name: node, port: 7001 }
    - { name: http, port: 8080 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: bank
spec:
  maxUnavailable: 1 # Without this, maintenance may drain two machines at once, and the majority is gone.
  selector:
    matchLabels: { app: bank }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: bank
spec:
  serviceName: bank
  replicas: 3
  # By default, the second pod starts when the first is ready. The first is never ready alone, so no cluster would form.
  podManagementPolicy: Parallel
  # With that policy, Kubernetes may stop a second pod for an update while one is away, and the majority is gone. So it stops none
  # by itself: let it update one pod after the other, as docs/deploy.md shows.
  updateStrategy:
    rollingUpdate: { partition: 3 }
  selector:
    matchLabels: { app: bank }
  template:
    metadata:
      labels: { app: bank }
    spec:
      terminationGracePeriodSeconds: 30 # The leader first hands over. If it is killed before that, writes wait.
      automountServiceAccountToken: false # The nodes never call Kubernetes. A token that is not there cannot be stolen.
      affinity:
        podAntiAffinity:
          # Two nodes on one machine fail together, and with them the majority. With fewer than three machines, pods stay
          # pending. To try it on one machine, remove `affinity`.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: bank }
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001 # Without this, a new volume belongs to root, and the node cannot write.
        fsGroupChangePolicy: OnRootMismatch # By default, each start changes the owner of every file again.
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: bank
          image: bank # Yours, with its registry and a version.
          # The id is the pod's number plus one, unless the ConfigMap `bank-ids` has another one for this pod. A node that lost
          # its volume needs a new id, because the cluster does not take the old one back. Without `exec`, the shell would get
          # SIGTERM, and the node would not.
          command: [sh, -c, 'export NODE="`cat /ids/$HOSTNAME 2>/dev/null`"; exec bank']
          env:
            # The first members. Do not add nodes here later: your service adds them, with `Node::add`.
            - name: PEERS
              value: 1=bank-0.bank:7001,2=bank-1.bank:7001,3=bank-2.bank:7001
            # Probes and Prometheus do not reach the pod's loopback. The port has no password: keep others away from it with
            # network-policy.yaml.
            - name: ADMIN
              value: 0.0.0.0:9001
            # It has no login either. Put yours before it.
            - name: HTTP
              value: 0.0.0.0:8080
            - name: SECRET
              value: /secrets/cluster
          ports:
            - { name: node, containerPort: 7001 }
            - { name: http, containerPort: 8080 }
            - { name: admin, containerPort: 9001 }
          startupProbe: # A start reads the snapshot and the log. The liveness probe alone would kill it after a minute.
            httpGet: { path: /livez, port: admin }
            periodSeconds: 5
            failureThreshold: 120 # 10 minutes
          livenessProbe: # Not /readyz: without a majority no node is ready, and a restart of all of them does not help.
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # `kubectl rollout status` waits for it before the next pod is updated.
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            # The state is in memory, and takes up to three times its size while a snapshot is taken. Beyond the limit, the node is killed.
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 1Gi } # None for cpu: a node that is held back misses heartbeats, and that costs elections.
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          terminationMessagePolicy: FallbackToLogsOnError # `kubectl describe pod` then says why a node stopped.
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secret, mountPath: /secrets, readOnly: true } # Not with `subPath`: the file would never change.
            - { name: ids, mountPath: /ids, readOnly: true }
      volumes:
        - name: secret
          secret:
            secretName: bank
            defaultMode: 0440 # The node warns if every user can read it.
        - name: ids
          configMap: { name: bank-ids, optional: true }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # storageClassName: a class of local or fast disks. Each write waits for a sync.
        resources:
          requests:
            storage: 10Gi # Twice the size of a snapshot, and 1 GiB for the log.
