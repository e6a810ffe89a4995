# A service whose first three pods are also its cell. The image `shop` contains your application and synod. First run:
#
#   (umask 077; synod secret > synod-secret) && kubectl create secret generic shop-synod --from-file=synod-secret
#
# See docs/operations/containers.md.
apiVersion: v1
kind: Service
metadata:
  # While a pod is down, a name such as `shop-0.shop` would be looked up in public DNS.
  name: shop-cell  # ends the pods' host names, so it must not be a top-level domain such as `shop` or `app`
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
  maxUnavailable: 1  # draining nodes evicts only one pod at a time
  selector:
    matchLabels:
      app: shop
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  serviceName: shop-cell
  replicas: 3  # at least as many as SYNOD_JOIN lists; further pods run instances, and no replica
  podManagementPolicy: Parallel  # no pod becomes ready alone, so pods that start in order would wait forever
  # Older controllers ignore the next setting with Parallel, and then only the preStop hook protects the majority.
  minReadySeconds: 30  # DNS caches keep a pod's former address for this long
  selector:
    matchLabels:
      app: shop
  template:
    metadata:
      labels:
        app: shop
    spec:
      # The preStop hook waits up to 300 s, and `synod run` then needs up to 120 s.
      terminationGracePeriodSeconds: 450
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001  # lets the pod read the Secret
        seccompProfile: {type: RuntimeDefault}
      shareProcessNamespace: true  # the pause container becomes the init process, and reaps orphaned processes
      # Two voters on one node would fail together. Other pods may run anywhere. Remove this to try it on a single node.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          minDomains: 3  # the number of voters; needs Kubernetes 1.27 or newer
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchExpressions:
              - {key: statefulset.kubernetes.io/pod-name, operator: In, values: [shop-0, shop-1, shop-2]}
      containers:
        - name: shop
          image: shop
          command: [synod, run, "shop:app", --host, 0.0.0.0, --linger, "5", --backups, /var/lib/synod/backups]
          env:
            - {name: SYNOD_JOIN, value: "shop-0.shop-cell,shop-1.shop-cell,shop-2.shop-cell"}
            # Behind an ingress, also set FORWARDED_ALLOW_IPS to its network. Otherwise, the application sees http.
            - {name: SYNOD_SECRET_FILE, value: /etc/synod-secret/synod-secret}
            - {name: SYNOD_DATA_DIR, value: /var/lib/synod/data}
          ports:
            - {name: http, containerPort: 8000}
            - {name: client, containerPort: 2181}
            - {name: peer, containerPort: 7101}
            - {name: admin, containerPort: 8101}
          # First passes once the pod's replica votes. A rolling update continues only then. The probe does not notice
          # if the replica fails later, and says nothing about the other voters. There is no liveness
          # probe: the port stays closed while the pod waits for its peers, and `synod run` replaces hung instances.
          readinessProbe:
            httpGet: {path: /.synod/ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            preStop:  # Kubernetes may replace this pod while another voter is down, or is about to stop
              exec:
                command: [synod, stoppable, --reserve, --unless-down, --wait, "300"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            # For a replica and one instance, with a full default quota of records. See docs/operations/grow.md.
            requests: {cpu: 500m, memory: 2Gi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/synod}
            - {name: secret, mountPath: /etc/synod-secret}
            - {name: tmp, mountPath: /tmp}  # for large request bodies and `synod backup -`
      volumes:
        - name: secret
          secret: {secretName: shop-synod, defaultMode: 0440}  # synod rejects a world-readable secret
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
