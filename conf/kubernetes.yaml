# Three nodes in Kubernetes. Its command lines and probes are tested in network namespaces; no real Kubernetes has run it.
#
# Build the image, push it, and name it under `image`. Then:
#
#   printf 'cluster-secret %s\nrequirepass %s\n' "$(openssl rand -hex 24)" "$(openssl rand -hex 24)" > secrets.conf
#   kubectl create secret generic shoal --from-file=secrets.conf
#   kubectl apply -f conf/kubernetes.yaml
#
# Clients connect to shoal:6379 or shoal:11211. docs/install.md says how to add and remove nodes.
apiVersion: v1
kind: Service
metadata:
  name: shoal
spec:
  selector: {app.kubernetes.io/name: shoal}
  ports:
    - {name: resp, port: 6379}
    - {name: memcached, port: 11211}
---
# Gives each pod a name, by which `join` finds its present address.
apiVersion: v1
kind: Service
metadata:
  name: shoal-nodes
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: shoal}
  ports:
    - {name: resp, port: 6379}
    - {name: admin, port: 9121}
    - {name: cluster, port: 16379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shoal
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shoal}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shoal
spec:
  serviceName: shoal-nodes
  replicas: 3
  # No pod is ready without the others, so they cannot start one after another. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: shoal}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoal}
    spec:
      # A limit for preStop, the hand-over and the last snapshot together. A pod takes only as long as these do.
      terminationGracePeriodSeconds: 3600
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        # Otherwise each start would open the cluster's metadata to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        # Machines without this label get no pod: remove the constraint if yours have no zones.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/name: shoal}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: shoal}
      containers:
        - name: shoal
          image: shoal:0.1.0
          args:
            - --include=/etc/shoal-secrets/secrets.conf
            - --join=shoal-0.shoal-nodes:6379 shoal-1.shoal-nodes:6379 shoal-2.shoal-nodes:6379
            - --cluster-announce-ip=$(POD_IP)
            - --availability-zone=$(ZONE)
            - --admin-port=9121
            - --workers=2
            - --maxmemory=3gb
            - --maxmemory-policy=allkeys-adaptive
            - --shutdown-timeout=120
            - --log-format=json
            - --log-timestamp-format=iso8601
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # From version 1.35, Kubernetes copies this label from the machine to the pod. Without it, the zone is empty.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: resp, containerPort: 6379}
            - {name: memcached, containerPort: 11211}
            - {name: admin, containerPort: 9121}
            - {name: cluster, containerPort: 16379}
          # A node is live while it loads or waits for the others, so it needs no startup probe.
          livenessProbe:
            httpGet: {path: /health/live, port: admin}
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /health/ready, port: admin}
            timeoutSeconds: 2
            periodSeconds: 2
            failureThreshold: 2
          # A pod stops only once /health/safe says that it may, as when the pod before it has its copies again, or once that
          # answer has not changed for 30 s. As a probe, it would take all pods out of the service when one dies.
          lifecycle:
            preStop:
              exec: {command: [shoal, health, --safe, --wait, "30"]}
          # A limit on CPU time would pause the node, which the others take for a failure.
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /etc/shoal-secrets, readOnly: true}
      volumes:
        - name: secrets
          secret: {secretName: shoal}
  # The node's identity and the cluster's metadata. Snapshots and the append-only log need more room.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
