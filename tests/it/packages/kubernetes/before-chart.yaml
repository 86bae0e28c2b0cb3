# The manifest that was shipped before the chart. Clusters that were started from it must be able to move on.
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
apiVersion: v1
kind: Service
metadata:
  name: shoal-nodes
spec:
  clusterIP: None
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
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: shoal}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoal}
    spec:
      terminationGracePeriodSeconds: 3600
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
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
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: resp, containerPort: 6379}
            - {name: memcached, containerPort: 11211}
            - {name: admin, containerPort: 9121}
            - {name: cluster, containerPort: 16379}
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
          lifecycle:
            preStop:
              exec: {command: [shoal, health, --safe, --wait, "30"]}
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
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
