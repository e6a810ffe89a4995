# A pod for running operator commands against the cell in kubernetes.yaml. First run this on your own machine:
#
#   kubectl create secret generic synod-admin --from-file=prod/admin/client.toml
#
# Then: kubectl exec synod-admin -- synod status
apiVersion: v1
kind: Pod
metadata:
  name: synod-admin
spec:
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: synod
      image: synod
      command: [sleep, infinity]
      env:
        - {name: SYNOD_CONFIG, value: /login/client.toml}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
      volumeMounts:
        - {name: login, mountPath: /login}
        - {name: tmp, mountPath: /tmp}  # for `synod backup -`
  volumes:
    - name: login
      secret: {secretName: synod-admin, defaultMode: 0440}  # synod rejects world-readable credentials
    - name: tmp
      emptyDir: {}
