# Made from packaging/chart by packaging/kubernetes/make: change that, or kustomization.yaml.
---
# Machines are emptied one node at a time, so that a majority stays.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: quorate
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: quorate
    app.kubernetes.io/version: "0.3.0"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: quorate
---
# Gives each node a name of its own. A node that is not ready has it too: to become ready, the nodes
# must find each other.
apiVersion: v1
kind: Service
metadata:
  name: quorate
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: quorate
    app.kubernetes.io/version: "0.3.0"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: quorate
  ports:
    - name: grpc
      port: 7450
      targetPort: grpc
    - name: http
      port: 7451
      targetPort: http
---
# One address for clients that want one: any node that is ready answers.
apiVersion: v1
kind: Service
metadata:
  name: quorate-client
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: quorate
    app.kubernetes.io/version: "0.3.0"
spec:
  selector:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: quorate
  ports:
    - name: grpc
      port: 7450
      targetPort: grpc
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: quorate
  labels:
    app.kubernetes.io/name: quorate
    app.kubernetes.io/instance: quorate
    app.kubernetes.io/version: "0.3.0"
spec:
  replicas: 3
  serviceName: quorate
  selector:
    matchLabels:
      app.kubernetes.io/name: quorate
      app.kubernetes.io/instance: quorate
  # A cluster is founded once all its nodes are there. Updates still go one by one.
  podManagementPolicy: Parallel
  minReadySeconds: 15
  template:
    metadata:
      labels:
        app.kubernetes.io/name: quorate
        app.kubernetes.io/instance: quorate
        app.kubernetes.io/version: "0.3.0"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # It hands its ranges over to the others, which takes about a second.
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
        # One machine more or less is one node more or less.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: quorate
              app.kubernetes.io/instance: quorate
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: quorate
              app.kubernetes.io/instance: quorate
      containers:
        - name: quorate
          image: quorate:0.3.0
          imagePullPolicy: IfNotPresent
          args:
            # Pod quorate-0 is node 1. All pods have the same list of nodes.
            - --id-from-name=$(POD_NAME)
            - --dir=/data
            - --listen=0.0.0.0:7450
            - --certs-dir=/certs
            - --peer=1=quorate-0.quorate.$(POD_NAMESPACE).svc:7450
            - --peer=2=quorate-1.quorate.$(POD_NAMESPACE).svc:7450
            - --peer=3=quorate-2.quorate.$(POD_NAMESPACE).svc:7450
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
              value: $(POD_NAME).quorate.$(POD_NAMESPACE).svc:7450
          ports:
            - name: grpc
              containerPort: 7450
            - name: http
              containerPort: 7451
          # After a crash the log is read again, for as long as that takes.
          startupProbe:
            httpGet:
              path: /healthz
              port: http
              scheme: HTTPS
            periodSeconds: 2
            failureThreshold: 1800
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
              scheme: HTTPS
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz?caught-up
              port: http
              scheme: HTTPS
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 2
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 500m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /data
            - name: certificates
              mountPath: /certs
              readOnly: true
      volumes:
        - name: certificates
          secret:
            secretName: quorate-certs
            # Root owns the key, and the node's group may read it.
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
