# A service whose first three pods are also its cell. The image `shop` contains your application and synod. First run:
#
#   (umask 077; synod secret > synod-secret) && kubectl create secret generic shop-synod --from-file=synod-secret
#
# See docs/operations/containers.md.
apiVersion: v1
kind: Service
metadata:
  name: shop  # gives the pods their names: shop-0.shop, and so on
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # the pods must find each other before they are ready
  selector:
    app: shop
  ports:
    - {name: client, port: 2181}
    - {name: peer, port: 7101}
    - {name: admin, port: 8101}
---
apiVersion: v1
kind: Service
metadata:
  name: shop-http  # for your callers and your Ingress: only the pods that are ready
spec:
  selector:
    app: shop
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: shop
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  serviceName: shop
  replicas: 3  # at least as many as SYNOD_JOIN lists; further pods run instances, and no replica
  podManagementPolicy: Parallel  # no pod becomes ready alone
  minReadySeconds: 30  # DNS caches keep a pod's former address for this long
  selector:
    matchLabels:
      app: shop
  template:
    metadata:
      labels:
        app: shop
    spec:
      # Instances take up to 75 s to drain, and the replica waits up to 10 s until the cell can spare it.
      terminationGracePeriodSeconds: 120
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:  # two voters on one node would fail together; remove this to try it on a single node
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: shop
      containers:
        - name: shop
          image: shop
          command: [synod, run, "shop:app", --host, 0.0.0.0, --linger, "5"]
          env:
            - {name: SYNOD_JOIN, value: "shop-0.shop,shop-1.shop,shop-2.shop"}
            - {name: SYNOD_SECRET_FILE, value: /etc/synod-secret/synod-secret}
            - {name: SYNOD_DATA_DIR, value: /var/lib/synod/data}
          ports:
            - {name: http, containerPort: 8000}
            - {name: client, containerPort: 2181}
            - {name: peer, containerPort: 7101}
            - {name: admin, containerPort: 8101}
          # Passes once the pod's replica votes, so a rolling update never stops two voters. There is no liveness
          # probe: the port stays closed while the pod waits for its peers, and `synod run` replaces hung instances.
          readinessProbe:
            httpGet: {path: /.synod/ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/synod}
            - {name: secret, mountPath: /etc/synod-secret}
      volumes:
        - name: secret
          secret: {secretName: shop-synod, defaultMode: 0440}  # synod rejects a world-readable secret
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
