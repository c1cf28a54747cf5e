# A three-node cluster: bank-0, bank-1 and bank-2. Each node keeps its name and its volume when its pod
# is replaced.

apiVersion: v1
kind: Service # For peers, Prometheus and operators. Clients should use bank-clients below.
metadata:
  name: bank
  labels: { app: bank }
spec:
  clusterIP: None # Gives each pod its DNS name in SIXBELLS_REPLICAS, such as bank-0.bank.
  # Nodes become ready only after electing a leader, so their peers and `sixbells init` must find
  # them before that.
  publishNotReadyAddresses: true
  selector: { app: bank }
  ports:
    - { name: node, port: 7001 }
    - { name: http, port: 8080 }
    - { name: admin, port: 9001 }
---
apiVersion: v1
kind: Service # For clients. Routes only to ready pods.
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
  maxUnavailable: 1 # Draining two machines at once would lose quorum.
  selector:
    matchLabels: { app: bank }
---
apiVersion: v1
# Variables that a pod reads whenever it starts, such as SIXBELLS_RECOVER. Unlike `kubectl set env`,
# a change here starts no rollout. `kubectl apply` preserves the keys that you patch in.
kind: ConfigMap
metadata:
  name: bank-env
---
apiVersion: v1
kind: ConfigMap # Its `hold` key names the pods that wait in their `hold` container.
metadata:
  name: bank-ids
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: bank
spec:
  serviceName: bank
  replicas: 3
  # The default policy waits for each pod to be ready before starting the next. That would deadlock,
  # because the first node cannot become ready alone.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
    # With an explicit partition of 0, every deleted pod returns with the latest template. Without
    # it, a fix might not reach the pods while a rollout is stalled. A broken build can reach them
    # too, so raise the partition for the first step of an upgrade; see docs/containers.md.
    rollingUpdate: { partition: 0 }
  minReadySeconds: 10 # Stalls the rollout of a build that fails soon after it starts.
  selector:
    matchLabels: { app: bank }
  template:
    metadata:
      labels: { app: bank }
      annotations: { kubectl.kubernetes.io/default-container: bank }
    spec:
      terminationGracePeriodSeconds: 150 # 125 s for the preStop hook, and the rest to shut down.
      automountServiceAccountToken: false # The nodes do not use the Kubernetes API.
      affinity:
        podAntiAffinity:
          # Run each pod on a different machine, so that one machine failure cannot lose quorum. With
          # fewer than three machines, pods stay pending. To test on one, remove `affinity`.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: bank }
      topologySpreadConstraints:
        # Prefer one pod per zone. If you have three zones, enforce this with `DoNotSchedule`.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: bank }
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001 # Makes new volumes writable by the node.
        fsGroupChangePolicy: OnRootMismatch # Avoids changing every file's owner at each start.
        seccompProfile: { type: RuntimeDefault }
      initContainers:
        # Keeps the node stopped while the `hold` key of `bank-ids` names this pod, so that you can
        # restore or copy its data. Probes do not apply here, so the work can take as long as needed.
        - name: hold
          image: &image bank # Replace `bank` with your image, including its registry and tag.
          command: [sh, -c, 'trap "exit 1" TERM; while grep -qsw "$HOSTNAME" /ids/hold; do sleep 1; done']
          resources:
            requests: { cpu: 100m, memory: 256Mi }
            limits: { memory: 256Mi }
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: ids, mountPath: /ids, readOnly: true }
            - { name: tmp, mountPath: /tmp }
      containers:
        - name: bank
          image: *image
          envFrom:
            - configMapRef: { name: bank-env }
          env:
            # The cluster name, which cannot change. Without this ConfigMap, it is `sixbells`.
            - name: SIXBELLS_CLUSTER
              valueFrom:
                configMapKeyRef: { name: bank-cluster, key: name, optional: true }
            # One entry per pod. Change the list only at its end.
            - name: SIXBELLS_REPLICAS
              value: bank-0.bank:7001,bank-1.bank:7001,bank-2.bank:7001
            # Probes and Prometheus cannot reach the pod's loopback. This port has no authentication, so
            # restrict access with network-policy.yaml.
            - name: SIXBELLS_ADMIN
              value: 0.0.0.0:9001
            # This port needs the token, but has no TLS.
            - name: HTTP
              value: 0.0.0.0:8080
            - name: HTTP_TOKEN_FILE
              value: /secrets/http
            - name: SIXBELLS_SECRET
              value: /secrets/cluster
            # For the CLI: `kubectl exec bank-0 -- sixbells why`.
            - name: SIXBELLS_AT
              value: $(SIXBELLS_REPLICAS)
          lifecycle:
            # A rollout may stop this pod while another is down, despite the disruption budget. The
            # sleep gives bank-clients time to stop routing to this pod.
            preStop:
              exec:
                command: [sh, -c, 'sleep 5; exec sixbells wait-to-stop 127.0.0.1:7001']
          ports:
            - { name: node, containerPort: 7001 }
            - { name: http, containerPort: 8080 }
            - { name: admin, containerPort: 9001 }
          startupProbe: # Holds off the liveness probe while the node loads its snapshot and log.
            httpGet: { path: /livez, port: admin }
            periodSeconds: 5
            failureThreshold: 120 # 10 minutes
          livenessProbe: # Not /readyz, which would restart every node during quorum loss.
            httpGet: { path: /livez, port: admin }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe: # A rollout waits for this probe.
            httpGet: { path: /readyz, port: admin }
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            # Allow 176 MiB plus four times the state's size, or a snapshot may get the node OOM-killed.
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 1Gi } # No CPU limit: throttling delays heartbeats and causes elections.
          securityContext: *restricted
          terminationMessagePolicy: FallbackToLogsOnError # Shows fatal errors in `kubectl describe pod`.
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secret, mountPath: /secrets, readOnly: true } # `subPath` would block secret rotation.
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tmp # Holds a backup on its way in or out.
          emptyDir: {}
        - name: secret
          secret:
            secretName: bank
            defaultMode: 0440 # The node warns if the secret is world-readable.
        - name: ids
          configMap: { name: bank-ids, optional: true }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        # Set storageClassName to a class of fast disks, because every write waits for an fsync.
        resources:
          requests:
            storage: 10Gi # Keep twice the snapshot size free, plus 1 GiB for the log.
