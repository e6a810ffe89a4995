# A cell of three replicas, whose pods meet the "restricted" Pod Security Standard.
# Push synod's image to your registry, and set `image:` here and in kubernetes-admin.yaml. Then run this on your own machine:
#
#   synod init prod synod-0.synod synod-1.synod synod-2.synod
#   synod certs replica 1 synod-0.synod --name '*.synod.NAMESPACE.svc.cluster.local'
#   synod certs shared && kubectl create secret generic synod-tls --from-file=prod/shared
#
# The second command is only for clients in other namespaces.
# Then copy `cell_id` from prod/ca/cell.toml into the config below. If the cell is not named prod, change `auth` too.
# All pods share the config: id = "hostname" makes synod-0 replica 1, and so on. See docs/operations/own-ca.md.
# Apply this file and kubernetes-admin.yaml. `kubectl exec synod-admin -- synod status` should show a leader and two followers.
#
# To connect an application, run `synod certs user app`, and mount prod/app/client.toml from a Secret, as the admin pod does.
# To renew the pods' certificate, run `synod certs renew`, and then the kubectl command that it prints.
# To upgrade, change `image:`. Changing `replicas:` does not resize the cell: only `synod member` does.
# Once the cell has grown, give the initial replicas `args: [serve, /etc/synod/replica.toml]`, so that no empty volume is formatted.
#
# The preStop hook makes a normal shutdown of all pods wait ten minutes. To stop them sooner, and keep their volumes:
#
#   kubectl delete statefulset synod --cascade=orphan
#   kubectl delete pod -l app=synod --grace-period=30
apiVersion: v1
kind: ConfigMap
metadata:
  name: synod
data:
  replica.toml: |
    id = "hostname"
    cell_id = "00000000000000000000000000000000"  # copy it from prod/ca/cell.toml
    data_dir = "/var/lib/synod/data"
    log = "json"
    tls = { ca = "/etc/synod-tls/ca.pem", cert = "/etc/synod-tls/replica.pem", key = "/etc/synod-tls/replica.key" }
    auth = { operators = ["CN=admin,O=prod"] }  # O is the name that you passed to `synod init`
    listen = { client = "[::]:2181", peer = "[::]:7101", http = "[::]:8101" }
    began_with = { clock = true }  # keeps fencing tokens higher than any earlier cell's

    [[peers]]
    id = 1
    address = "synod-0.synod:7101"

    [[peers]]
    id = 2
    address = "synod-1.synod:7101"

    [[peers]]
    id = 3
    address = "synod-2.synod:7101"
---
apiVersion: v1
kind: Service
metadata:
  name: synod
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # replicas must find each other before they are ready
  selector:
    app: synod
  ports:
    - {name: client, port: 2181}
    - {name: peer, port: 7101}
    - {name: http, port: 8101}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: synod
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: synod
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synod
spec:
  serviceName: synod
  replicas: 3
  podManagementPolicy: Parallel  # a new cell starts only once all of its pods are running
  selector:
    matchLabels:
      app: synod
  template:
    metadata:
      labels:
        app: synod
    spec:
      terminationGracePeriodSeconds: 660  # must be longer than the preStop hook's wait
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}  # often blocks io_uring; a thread then writes the log
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: synod
      containers:
        - name: synod
          image: synod
          ports:
            - {name: client, containerPort: 2181}
            - {name: peer, containerPort: 7101}
            - {name: http, containerPort: 8101}
          startupProbe:  # allows an hour, because a replica responds only after it has read its log
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            periodSeconds: 5
            failureThreshold: 720
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop:  # delays the pod's shutdown for up to ten minutes, until the other replicas form a majority
              exec:
                command: [synod, stoppable, /etc/synod/replica.toml, --reserve, --wait, "600"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            # For one service with a full default quota of records. See docs/operations/grow.md.
            requests: {cpu: 500m, memory: 1Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/synod}
            - {name: config, mountPath: /etc/synod}
            - {name: tls, mountPath: /etc/synod-tls}
      volumes:
        - name: config
          configMap: {name: synod}
        - name: tls
          secret: {secretName: synod-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
