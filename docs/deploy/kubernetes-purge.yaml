# Forgets the deleted keys under jobs/ every hour, in the cluster of kubernetes.yaml. Give it the
# same image, and your prefix. See docs/space.md for what --enable changes for good.
#
#   kubectl -n prod exec kv-0 -- paxoskv purge jobs/ --enable
#   kubectl -n prod apply -f docs/deploy/kubernetes-purge.yaml
apiVersion: batch/v1
kind: CronJob
metadata: {name: kv-purge}
spec:
  schedule: "30 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3300  # a pod that hangs or cannot start must not block the next run
      backoffLimit: 0  # it fails while a member is down, and the next run makes up for that
      template:
        metadata: {labels: {app: kv-purge}}
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: purge
              image: localhost/paxoskv:latest
              command: [paxoskv, purge, jobs/, --timeout=60]
              env:
                - {name: NS, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                - name: PAXOSKV_CLUSTER
                  value: kv-0.kv.$(NS).svc:3331,kv-1.kv.$(NS).svc:3331,kv-2.kv.$(NS).svc:3331
                - {name: PAXOSKV_CA, value: /tls/ca.crt}
                - {name: PAXOSKV_CERT, value: /tls/tls.crt}
                - {name: PAXOSKV_KEY, value: /tls/tls.key}
              resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 512Mi}}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts: [{name: tls, mountPath: /tls, readOnly: true}]
          volumes:
            - {name: tls, secret: {secretName: kv-tls, defaultMode: 0440}}  # a full certificate
