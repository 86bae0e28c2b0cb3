# Three nodes in Kubernetes, for use without Helm. It is generated, so make lasting changes in the chart:
#
#   helm template shoal conf/chart --set existingSecret=shoal --set requireZones=true
#
# Build the image, push it, and name it under `image`. Then:
#
#   printf 'cluster-secret %s\nrequirepass %s\n' "$(openssl rand -hex 24)" "$(openssl rand -hex 24)" > secrets.conf
#   kubectl create secret generic shoal --from-file=secrets.conf
#   kubectl apply -f conf/kubernetes.yaml
#
# Clients connect to shoal:6379 or shoal:11211. docs/kubernetes.md says how to change the cluster.
---
# Source: shoal/templates/disruption-budget.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: shoal
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: shoal
---
# Source: shoal/templates/secrets.yaml
# Not a ConfigMap, as directives and caches may hold passwords.
apiVersion: v1
kind: Secret
metadata:
  name: shoal-config
  labels:
    app.kubernetes.io/name: shoal
stringData:
  shoal.conf: |-
    appendonly yes
    cluster-forget-timeout 300
    log-format json
    log-timestamp-format iso8601
    maxmemory 75%
    maxmemory-policy noeviction
    shutdown-timeout 120
    workers 2
---
# Source: shoal/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: shoal
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: shoal
  # By name, so that a new port leads only to the pods that have it already.
  ports:
    - {name: memcached, port: 11211, targetPort: memcached}
    - {name: resp, port: 6379, targetPort: resp}
---
# Source: shoal/templates/services.yaml
# Gives each pod a name, by which `join` finds its present address.
apiVersion: v1
kind: Service
metadata:
  name: shoal-nodes
  labels:
    app.kubernetes.io/name: shoal
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: shoal
  ports:
    - {name: memcached, port: 11211}
    - {name: resp, port: 6379}
    - {name: admin, port: 9121}
    - {name: cluster, port: 16379}
---
# Source: shoal/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: shoal
spec:
  serviceName: shoal-nodes
  replicas: 3
  # No pod is ready without the others, so they cannot start one after another. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: shoal
  template:
    metadata:
      labels:
        app.kubernetes.io/name: shoal
      annotations:
        # Restarts the pods when their files change.
        checksum/files: "da631df91e9f2b91f5028be706b2693c578f3e3afe140dfc50dc0fe37a88b8d5"
    spec:
      terminationGracePeriodSeconds: 3600
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 999
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # With DoNotSchedule, machines without this label get no pod.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: shoal
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: shoal
      containers:
        - name: shoal
          image: "shoal:0.4.0"
          imagePullPolicy: IfNotPresent
          args:
            - --include=/etc/shoal-config/shoal.conf
            - --include=/etc/shoal-secrets/secrets.conf
            - --admin-port=9121
            - --availability-zone=$(ZONE)
            - --cluster-announce-ip=$(POD_IP)
            - --cluster-port=16379
            - --join=shoal-0.shoal-nodes:6379@16379 shoal-1.shoal-nodes:6379@16379 shoal-2.shoal-nodes:6379@16379
            - --memcached-port=11211
            - --port=6379
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            # From version 1.35, Kubernetes copies this label from the machine to the pod. Without it, the zone is empty.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: memcached, containerPort: 11211}
            - {name: resp, containerPort: 6379}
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
          resources:
            limits:
              memory: 4Gi
            requests:
              cpu: "2"
              memory: 4Gi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/shoal-config, readOnly: true}
            - {name: secrets, mountPath: /etc/shoal-secrets, readOnly: true}
      volumes:
        - name: config
          secret: {secretName: shoal-config}
        - name: secrets
          secret: {secretName: "shoal"}
  # Kubernetes refuses any change of this. docs/kubernetes.md says how to get larger volumes.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
