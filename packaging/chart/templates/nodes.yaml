{{- $name := .Release.Name -}}
{{- $lookupImage := (.Values.zones).lookupImage -}}
{{- include "quorate.requireReadyPods" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "quorate.labels" . | nindent 4 }}
spec:
  replicas: {{ include "quorate.replicas" . }}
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
      {{- if $lookupImage }}
      serviceAccountName: {{ $name }}
      {{- end }}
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
          # Otherwise a host that pods cannot use counts as empty, and keeps further pods pending.
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "quorate.selector" . | nindent 14 }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ if (.Values.zones).required }}DoNotSchedule{{ else }}ScheduleAnyway{{ end }}
          nodeTaintsPolicy: Honor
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
      {{- if $lookupImage }}
      initContainers:
        - name: zone
          image: {{ $lookupImage }}
          command:
            - sh
            - -ec
            - |
              zone=`kubectl get node "$HOST_NAME" -o 'jsonpath={.metadata.labels.topology\.kubernetes\.io/zone}'`
              echo "zone = '${zone:-default}'" >/zone/server.toml
          env:
            - name: HOST_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: zone
              mountPath: /zone
            - name: api-access
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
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
            - --http-allowed-hosts={{ include "quorate.httpHosts" . }}
            {{- else }}
            - --certs-dir=/certs
            {{- end }}
            {{- with (.Values.http).allowedOrigins }}
            - --http-allowed-origins={{ join "," . }}
            {{- end }}
            {{- if and (.Values.etcd).enabled (not (include "quorate.etcdOption" .)) }}
            - --etcd-listen={{ .Values.listen }}:2379
            {{- end }}
            {{- if (.Values.metricsPort).enabled }}
            - --metrics-listen={{ .Values.listen }}:7452
            {{- end }}
            {{- if .Values.secretKeys }}
            - --secret-keys=/secret-keys/keys
            {{- end }}
            {{- if $lookupImage }}
            - --config=/zone/server.toml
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
            - name: QUORATE_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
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
            {{- with include "quorate.etcdPort" . }}
            - name: etcd
              containerPort: {{ . }}
            {{- end }}
            {{- if (.Values.metricsPort).enabled }}
            - name: metrics
              containerPort: 7452
            {{- end }}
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
              path: /readyz?caught-up&once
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
            {{- if .Values.secretKeys }}
            - name: secret-keys
              mountPath: /secret-keys
              readOnly: true
            {{- end }}
            {{- if $lookupImage }}
            - name: zone
              mountPath: /zone
              readOnly: true
            {{- end }}
      {{- if or (not .Values.insecure) .Values.secretKeys $lookupImage }}
      volumes:
        {{- if not .Values.insecure }}
        - name: certificates
          secret:
            secretName: {{ .Values.certificates }}
            # Root owns the key, and the node's group may read it.
            defaultMode: 0440
        {{- end }}
        {{- with .Values.secretKeys }}
        - name: secret-keys
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- if $lookupImage }}
        - name: zone
          emptyDir: {}
        # Only the init container gets the credentials of the service account.
        - name: api-access
          projected:
            sources:
              - serviceAccountToken:
                  path: token
              - configMap:
                  name: kube-root-ca.crt
        {{- end }}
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
