apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "shoal.name" . }}
  labels:
    {{- include "shoal.selector" . | nindent 4 }}
spec:
  serviceName: {{ include "shoal.name" . }}-nodes
  replicas: {{ .Values.replicas }}
  # No pod is ready without the others, so they cannot start one after another. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "shoal.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "shoal.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        # Restarts the pods when their files change.
        checksum/files: {{ print (include "shoal.config" .) (include "shoal.tlsFiles" .) | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- with get $.Values $field }}
      {{- dict $field . | toYaml | nindent 6 }}
      {{- end }}
      {{- end }}
      topologySpreadConstraints:
        # With DoNotSchedule, machines without this label get no pod.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.requireZones }}
          labelSelector:
            matchLabels:
              {{- include "shoal.selector" . | nindent 14 }}
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "shoal.selector" . | nindent 14 }}
      containers:
        - name: shoal
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - --include=/etc/shoal-config/shoal.conf
            {{- if .Values.existingSecret }}
            - --include=/etc/shoal-secrets/secrets.conf
            {{- end }}
            {{- range $name, $value := include "shoal.arguments" . | fromYaml }}
            - --{{ $name }}={{ include "shoal.text" $value }}
            {{- end }}
            {{- with .Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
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
            {{- range $name, $port := include "shoal.ports" . | fromYaml }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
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
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/shoal-config, readOnly: true}
            {{- if .Values.existingSecret }}
            - {name: secrets, mountPath: /etc/shoal-secrets, readOnly: true}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/shoal-tls, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          secret: {secretName: {{ include "shoal.name" . }}-config}
        {{- with .Values.existingSecret }}
        - name: secrets
          secret: {secretName: {{ quote . }}}
        {{- end }}
        {{- if .Values.tls.enabled }}
        - name: tls
          secret: {secretName: {{ include "shoal.tlsSecret" . }}}
        {{- end }}
  # Kubernetes refuses any change of this. docs/kubernetes.md says how to get larger volumes.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
