# Three members, two gateways and a nightly backup, in any namespace. See docs/containers.md for the
# image, the secrets and `paxoskv bootstrap`. Nothing here is reachable from outside Kubernetes.
apiVersion: v1
kind: Service
metadata: {name: kv}
spec:
  clusterIP: None
  # Members become ready by reaching each other, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {app: kv}
  ports: [{name: paxos, port: 3331}, {name: metrics, port: 9331}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kv}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kv}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: kv}
spec:
  serviceName: kv
  replicas: 3  # scaling alone changes no membership; that takes `paxoskv members`
  podManagementPolicy: Parallel  # no member is ready without a quorum
  selector: {matchLabels: {app: kv}}
  template:
    metadata: {labels: {app: kv}}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: kv}}}
      containers:
        - name: member
          image: localhost/paxoskv:latest
          command: [paxoskv, start, /data]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NS, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: PAXOSKV_ADDRESS, value: "$(POD).kv.$(NS).svc:3331"}
            - name: PAXOSKV_CLUSTER
              value: kv-0.kv.$(NS).svc:3331,kv-1.kv.$(NS).svc:3331,kv-2.kv.$(NS).svc:3331
            - {name: PAXOSKV_LISTEN, value: "0.0.0.0:3331"}
            - {name: PAXOSKV_METRICS, value: "0.0.0.0:9331"}
            - {name: PAXOSKV_CA, value: /tls/ca.crt}
            - {name: PAXOSKV_CERT, value: /tls/tls.crt}
            - {name: PAXOSKV_KEY, value: /tls/tls.key}
            - {name: PAXOSKV_CLIENT_CA, value: /client-ca/client-ca.pem}
          ports: [{name: paxos, containerPort: 3331}, {name: metrics, containerPort: 9331}]
          # Caches and buffers grow under load. At 128 MiB, a member is killed again and again.
          resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 1Gi}}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          # Nothing answers while a store is recovered or upgraded: allow 15 minutes.
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 5, failureThreshold: 180}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 2}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}  # for `import`, and for backups
            - {name: tls, mountPath: /tls, readOnly: true}  # a subPath would never be renewed
            - {name: client-ca, mountPath: /client-ca, readOnly: true}
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: tls, secret: {secretName: kv-tls, defaultMode: 0440}}
        - {name: client-ca, secret: {secretName: kv-client-ca, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: kv-gateway}
spec:
  selector: {app: kv-gateway}
  ports: [{name: https, port: 8500}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kv-gateway}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kv-gateway}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: kv-gateway}
spec:
  replicas: 2
  selector: {matchLabels: {app: kv-gateway}}
  template:
    metadata: {labels: {app: kv-gateway}}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: gateway
          image: localhost/paxoskv:latest
          command: [paxoskv, gateway]
          args:
            - --listen=0.0.0.0:8500
            - --metrics=0.0.0.0:9331
            - --https-cert=/https/tls.crt
            - --https-key=/https/tls.key
          env:
            - {name: NS, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: PAXOSKV_CLUSTER
              value: kv-0.kv.$(NS).svc:3331,kv-1.kv.$(NS).svc:3331,kv-2.kv.$(NS).svc:3331
            - {name: PAXOSKV_CA, value: /tls/ca.crt}
            - {name: PAXOSKV_CERT, value: /tls/tls.crt}
            - {name: PAXOSKV_KEY, value: /tls/tls.key}
          ports: [{name: https, containerPort: 8500}, {name: metrics, containerPort: 9331}]
          resources: {requests: {cpu: 250m, memory: 256Mi}}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          # The service goes on sending connections for a moment after a pod is told to stop.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          livenessProbe: {httpGet: {path: /livez, port: metrics}, timeoutSeconds: 5, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 2}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: https, mountPath: /https, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: kv-tls, defaultMode: 0440}}
        - {name: https, secret: {secretName: kv-https, defaultMode: 0440}}
---
# Choose a storage class that does not fail together with the members' volumes. The volume
# needs room for 17 backups, so 32 GiB are enough for backups of up to 1.8 GiB.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: kv-backups}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Gi}}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: kv-backup}
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 21600  # a job that hangs must not block the next night's
      template:
        metadata: {labels: {app: kv-backup}}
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
            - name: backup
              image: localhost/paxoskv:latest
              command: [sh, -ec]
              args:
                - |
                  cd /backups
                  prune() {
                      find . -maxdepth 1 -mtime +14 \( -name '*.backup' -o -name '*.backup.new-*' \
                          -o -name '*.backup.incomplete-*' \) | while read -r old; do
                          if paxoskv inspect "$1" --supersedes "$old"; then rm "$old"; fi
                      done
                  }
                  # Make room first, or a full volume would stay full.
                  prune "$(ls -t ./*.backup 2> /dev/null | head -n 1)"
                  new=$(date +%FT%H%M%S).backup
                  paxoskv backup "$new" --timeout 60
                  prune "$new"
              env:
                - {name: NS, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
                - name: PAXOSKV_CLUSTER
                  value: kv-0.kv.$(NS).svc:3331,kv-1.kv.$(NS).svc:3331,kv-2.kv.$(NS).svc:3331
                - {name: PAXOSKV_CA, value: /tls/ca.pem}
                - {name: PAXOSKV_CERT, value: /tls/backup.pem}
                - {name: PAXOSKV_KEY, value: /tls/backup.key}
              resources: {requests: {cpu: 250m, memory: 256Mi}, limits: {memory: 1Gi}}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: tmp, mountPath: /tmp}
                - {name: tls, mountPath: /tls, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: kv-backups}}
            - {name: tmp, emptyDir: {}}
            - {name: tls, secret: {secretName: kv-backup-tls, defaultMode: 0440}}
