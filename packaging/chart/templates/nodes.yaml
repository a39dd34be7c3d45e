{{- $name := .Release.Name -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  # Bootstrapping requires all nodes to be running. Updates still roll one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  template:
    metadata:
      labels:
        {{- include "quorate.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # On shutdown a node hands its ranges over to the others, which takes about a second.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        # Spread the nodes over hosts, so that losing a host loses as few nodes as possible.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              {{- include "quorate.selector" . | nindent 14 }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "quorate.selector" . | nindent 14 }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: quorate
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            # Pod {{ $name }}-0 is node 1. All pods have the same list of nodes.
            - --id-from-name=$(POD_NAME)
            - --dir=/data
            - --listen={{ .Values.listen }}:7450
            {{- if .Values.insecure }}
            - --insecure
            {{- else }}
            - --certs-dir=/certs
            {{- end }}
            {{- range $number := until (int .Values.replicas) }}
            - --peer={{ add1 $number }}={{ $name }}-{{ $number }}.{{ $name }}.$(POD_NAMESPACE).svc:7450
            {{- end }}
            {{- range .Values.options }}
            - {{ . | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: QUORATE_ADVERTISE
              value: $(POD_NAME).{{ $name }}.$(POD_NAMESPACE).svc:7450
            {{- with .Values.log }}
            - name: QUORATE_LOG
              value: {{ . | quote }}
            {{- end }}
          ports:
            - name: grpc
              containerPort: 7450
            - name: http
              containerPort: 7451
          # Allow up to an hour for log replay after a crash.
          startupProbe:
            httpGet:
              path: /healthz
              {{- include "quorate.probe" . | nindent 14 }}
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /healthz
              {{- include "quorate.probe" . | nindent 14 }}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz?caught-up
              {{- include "quorate.probe" . | nindent 14 }}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
            {{- if not .Values.insecure }}
            - name: certificates
              mountPath: /certs
              readOnly: true
            {{- end }}
      {{- if not .Values.insecure }}
      volumes:
        - name: certificates
          secret:
            secretName: {{ .Values.certificates }}
            # Root owns the key, and the node's group may read it.
            defaultMode: 0440
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
