{{- if and (ne .Values.tls.mode "require") (not .Values.tls.secretName) }}
{{- fail "tls.mode has no effect without a certificate: set tls.secretName" }}
{{- end }}
{{- $name := include "flotilla.name" . }}
{{- $host := printf "$(POD_NAME).%s" (include "flotilla.domain" .) }}
{{- $short := printf "%s.%s" $name .Release.Namespace }}
{{- $serviceNames := list $name $short (printf "%s.svc" $short) (include "flotilla.service" .) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # A new cluster starts only when all peers are running.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "flotilla.labels" . | nindent 8 }}
      annotations:
        checksum/settings: {{ sha256sum .Values.settings | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "flotilla.pod" . | nindent 6 }}
      # The hook's wait, the time for its last check, and 30 s for the stop itself.
      terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds 50 }}
      containers:
        - name: store
          {{- include "flotilla.container" . | nindent 10 }}
          command: [kvserver, run]
          args:
            - --config=/etc/flotilla/settings/store.toml
            - --dir=/data/store
            - --addr=0.0.0.0:7110
            - --advertise-addr={{ $host }}:7110
            - --peers={{ include "flotilla.addresses" (list . 7110 ",") }}
            - --allowed-hosts={{ concat $serviceNames .Values.allowedHosts | join "," }}
            {{- if .Values.tls.secretName }}
            - --tls-mode={{ .Values.tls.mode }}
            {{- end }}
            {{- if .Values.rocketmq.enabled }}
            - --rocketmq-addr=0.0.0.0:9876
            - --rocketmq-advertise-addr={{ $host }}:9876
            {{- end }}
            {{- if .Values.oxia.enabled }}
            - --oxia-addr=0.0.0.0:6648
            {{- end }}
            {{- if .Values.secretsKey.secretName }}
            - --secrets-key-file=/etc/flotilla/secrets-key/secrets.key
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # For `kv` in `kubectl exec`. A peer ignores this variable.
            - {name: FLOTILLA_PLACEMENT, value: "127.0.0.1:7110"}
            {{- if .Values.tls.secretName }}
            # For the peer and for `kv`.
            - {name: FLOTILLA_TLS_DIR, value: /etc/flotilla/tls}
            {{- end }}
          ports:
            - {name: store, containerPort: 7110}
            - {name: placement, containerPort: 7111}
            {{- if .Values.rocketmq.enabled }}
            - {name: rocketmq, containerPort: 9876}
            {{- end }}
            {{- if .Values.oxia.enabled }}
            - {name: oxia, containerPort: 6648}
            {{- end }}
          # Both paths answer without TLS, and /livez answers from the start of the process.
          livenessProbe:
            httpGet: {path: /livez, port: store}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            # Oxia's clients have one address, so the Service must avoid a peer that reaches no
            # Raft group. Only Oxia's port reports that.
            httpGet: {path: /readyz, port: {{ ternary "oxia" "store" .Values.oxia.enabled }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          {{- if and .Values.stopWaitSeconds (gt (int .Values.replicas) 2) }}
          # If the answer is still no after the wait, the hook fails, and the peer stops anyway.
          lifecycle:
            preStop:
              exec:
                command: [kv, store, can-stop, "127.0.0.1:7110", "--wait={{ .Values.stopWaitSeconds }}s"]
          {{- end }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/flotilla/settings, readOnly: true}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/flotilla/tls, readOnly: true}
            {{- end }}
            {{- if .Values.secretsKey.secretName }}
            - {name: secrets-key, mountPath: /etc/flotilla/secrets-key, readOnly: true}
            {{- end }}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
        {{- include "flotilla.tlsVolume" . | nindent 8 }}
        {{- with .Values.secretsKey.secretName }}
        - name: secrets-key
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "flotilla.selector" . | fromYaml)) }}
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ toJson $term }}]
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ toJson $term }}}]
          {{- end }}
      {{- range $key, $value := pick .Values "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" }}
      {{- if $value }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size | quote }}
