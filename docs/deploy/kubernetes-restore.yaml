# An idle pod with the backup volume and the administrator's token, in which you can list, copy and restore backups.
# Delete it afterwards, because a backup job on another machine cannot mount the volume while it runs.
# See docs/operating/kubernetes.md.

apiVersion: v1
kind: Pod
metadata:
  name: sloop-restore
  labels:
    app.kubernetes.io/name: sloop
    app.kubernetes.io/component: restore
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  # As process 1, sleep ignores SIGTERM.
  terminationGracePeriodSeconds: 1
  securityContext:
    runAsNonRoot: true
    runAsUser: 7600
    runAsGroup: 7600
    fsGroup: 7600
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: restore
      image: localhost/sloop:0.6.0
      command: [sleep, infinity]
      env:
        - {name: SLOOP_ADDR, value: "sloop:7600"}
        - {name: SLOOP_TOKEN_FILE, value: /etc/sloop/token}
        - {name: SLOOP_TLS_CA, value: /etc/sloop/ca.crt}
      resources:
        requests: {cpu: 100m, memory: 256Mi}
        limits: {memory: 1Gi}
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
    - name: credentials
      projected:
        defaultMode: 0440
        sources:
          - secret:
              name: sloop
              items: [{key: token, path: token}]
          - secret:
              name: sloop-tls
              items: [{key: ca.crt, path: ca.crt}]
