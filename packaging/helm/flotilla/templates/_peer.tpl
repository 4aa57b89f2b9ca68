{{/* The settings of a peer. Its recovery needs the same ones. */}}
{{- define "flotilla.peer" -}}
{{- $name := include "flotilla.name" . }}
{{- $host := printf "$(POD_NAME).%s" (include "flotilla.domain" .) }}
{{- $short := printf "%s.%s" $name .Release.Namespace }}
{{- $serviceNames := list $name $short (printf "%s.svc" $short) (include "flotilla.service" .) }}
{{- include "flotilla.container" . }}
args:
  - --config=/etc/flotilla/settings/store.toml
  - --dir=/data/store
  - --addr=0.0.0.0:7110
  - --advertise-addr={{ $host }}:7110
  - --peers={{ include "flotilla.addresses" (list . 7110 ",") }}
  - --bootstrap=never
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
  {{- with .Values.holdFeatureLevel }}
  - {name: FLOTILLA_HOLD_FEATURE_LEVEL, value: {{ quote . }}}
  {{- end }}
  {{- if .Values.insecure }}
  # Version 0.5 ignores this variable, but it would reject a flag or a setting.
  - {name: FLOTILLA_INSECURE, value: "true"}
  {{- end }}
  {{- if .Values.tls.secretName }}
  # For the peer and for `kv`.
  - {name: FLOTILLA_TLS_DIR, value: /etc/flotilla/tls}
  - {name: FLOTILLA_TLS_NODE_NAME, value: {{ include "flotilla.nodeName" . }}}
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
{{- end }}
