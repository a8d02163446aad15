# A pod through which you can read the nightly backups. Give it the image of kubernetes.yaml.
#
#   kubectl -n prod apply -f docs/deploy/kubernetes-backups.yaml
#   kubectl -n prod wait --for=condition=Ready pod/kv-backups
#   kubectl -n prod exec kv-backups -- ls /backups
#   kubectl -n prod exec kv-backups -- cat /backups/2026-03-01T020000.backup > kv.backup
#   paxoskv inspect kv.backup
#   kubectl -n prod delete pod kv-backups
apiVersion: v1
kind: Pod
metadata: {name: kv-backups}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: reader
      image: localhost/paxoskv:latest
      command: [sleep, "3600"]  # while it runs, no job on another node can mount the volume
      securityContext:
        readOnlyRootFilesystem: true
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
      volumeMounts: [{name: backups, mountPath: /backups, readOnly: true}]
  volumes: [{name: backups, persistentVolumeClaim: {claimName: kv-backups}}]
