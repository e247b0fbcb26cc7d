# A cluster of three nodes with TLS, tokens and nightly backups, for any namespace. It needs the Secrets `sloop` and
# `sloop-tls`, and a default StorageClass. See docs/operating/kubernetes.md.

# The address for applications. It leads only to nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: sloop
  labels:
    app.kubernetes.io/name: sloop
spec:
  selector:
    app.kubernetes.io/name: sloop
    app.kubernetes.io/component: node
  ports:
    - {name: binary, port: 7600}
    - {name: https, port: 7601}
    - {name: redis, port: 7602}
---
# The names by which nodes find each other.
apiVersion: v1
kind: Service
metadata:
  name: sloop-peers
  labels:
    app.kubernetes.io/name: sloop
spec:
  clusterIP: None
  # A node becomes ready only after it has found the others.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: sloop
    app.kubernetes.io/component: node
  ports:
    - {name: binary, port: 7600}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sloop
  labels:
    app.kubernetes.io/name: sloop
spec:
  # However large the cluster is, two nodes can be two of a key's three replicas.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: sloop
      app.kubernetes.io/component: node
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sloop
  labels:
    app.kubernetes.io/name: sloop
spec:
  replicas: 3
  serviceName: sloop-peers
  # The first pod cannot become ready on its own. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # During an update, gives a restarted node time to receive the writes that it missed.
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: sloop
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: sloop
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 7600
        runAsGroup: 7600
        fsGroup: 7600
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Both rules are preferences, so that the pods also start on a test cluster with one machine and no zones.
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: sloop
              app.kubernetes.io/component: node
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: sloop
                    app.kubernetes.io/component: node
      containers:
        - name: sloop
          image: localhost/sloop:0.6.0
          args: [serve]
          env:
            - name: SLOOP_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The pod's /etc/hosts maps this name to its current address, even while DNS has the previous one.
            - name: SLOOP_ADVERTISE
              value: $(SLOOP_NAME):7600
            # A node with an empty volume bootstraps a cluster only if all of these respond, and none has a cluster.
            # The last name resolves to every pod, so the list stays the same when you scale.
            - name: SLOOP_JOIN
              value: sloop-0.sloop-peers:7600,sloop-1.sloop-peers:7600,sloop-2.sloop-peers:7600,sloop-peers:7600
            # Kubernetes 1.35 and later copy these labels from the pod's machine. Without them, the node has no zone.
            - name: REGION
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/region']"}
            - name: ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            - name: SLOOP_ZONE
              value: $(REGION)/$(ZONE)
            # One worker for each requested CPU, rounded up, rather than for each CPU of the machine.
            - name: SLOOP_CORES
              valueFrom:
                resourceFieldRef: {resource: requests.cpu}
            - {name: SLOOP_PIN, value: "false"}
            - {name: SLOOP_REDIS, value: "0.0.0.0:7602"}
            - {name: SLOOP_CLUSTER_SECRET_FILE, value: /etc/sloop/secrets/cluster_secret}
            - {name: SLOOP_TOKEN_FILE, value: /etc/sloop/secrets/token}
            - {name: SLOOP_ACL_FILE, value: /etc/sloop/secrets/acl}
            - {name: SLOOP_TLS_CERT, value: /etc/sloop/tls/tls.crt}
            - {name: SLOOP_TLS_KEY, value: /etc/sloop/tls/tls.key}
            - {name: SLOOP_TLS_CA, value: /etc/sloop/tls/ca.crt}
            - {name: SLOOP_TLS_REQUIRED, value: "true"}
          ports:
            - {name: binary, containerPort: 7600}
            - {name: gossip, containerPort: 7600, protocol: UDP}
            - {name: https, containerPort: 7601}
            - {name: redis, containerPort: 7602}
          # Enough to try sloop. There is no CPU limit, because throttling would stall requests.
          resources:
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
          # Passes while a node waits for its cluster or replays its log, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /health/live, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
          # Makes `kubectl describe pod` show why a node refused to start.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /etc/sloop/secrets, readOnly: true}
            - {name: tls, mountPath: /etc/sloop/tls, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: sloop, defaultMode: 0440}
        - name: tls
          secret: {secretName: sloop-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: sloop-backups
  labels:
    app.kubernetes.io/name: sloop
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 50Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: sloop-backup
  labels:
    app.kubernetes.io/name: sloop
spec:
  schedule: "30 2 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that is stuck, for example on its volume, must not block the next one.
      activeDeadlineSeconds: 72000
      template:
        metadata:
          labels:
            app.kubernetes.io/name: sloop
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 7600
            runAsGroup: 7600
            fsGroup: 7600
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              image: localhost/sloop:0.6.0
              args: [backup, create, /backups, --retain, "7"]
              env:
                - {name: SLOOP_ADDR, value: "sloop:7600"}
                - {name: SLOOP_TOKEN_FILE, value: /etc/sloop/backup_token}
                - {name: SLOOP_TLS_CA, value: /etc/sloop/ca.crt}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 1Gi}
              terminationMessagePolicy: FallbackToLogsOnError
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: credentials, mountPath: /etc/sloop, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: sloop-backups}
            # The job gets a read-only token, and none of the nodes' secrets.
            - name: credentials
              projected:
                defaultMode: 0440
                sources:
                  - secret:
                      name: sloop
                      items: [{key: backup_token, path: backup_token}]
                  - secret:
                      name: sloop-tls
                      items: [{key: ca.crt, path: ca.crt}]
