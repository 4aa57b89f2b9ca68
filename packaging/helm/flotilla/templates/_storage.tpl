{{/* The bytes of a quantity. Kubernetes stores another spelling, such as 1536Mi for 1.5Gi. */}}
{{- define "flotilla.bytes" -}}
{{- $units := dict "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 }}
{{- $units = merge $units (dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50) }}
{{- $unit := regexFind "[A-Za-z]*$" . }}
{{- mulf (trimSuffix $unit .) (get $units $unit | default 1) | floor | int64 }}
{{- end }}

{{/* Kubernetes rejects every change of a StatefulSet's volumes. This fails earlier, with what to do. */}}
{{- define "flotilla.checkStorage" -}}
{{- $name := include "flotilla.name" . }}
{{- with $running := (lookup "apps/v1" "StatefulSet" .Release.Namespace $name).spec }}
{{- $claim := (first $running.volumeClaimTemplates).spec }}
{{- $class := $claim.storageClassName | default "" }}
{{- if ne $class ($.Values.storage.className | default "") }}
{{- fail (printf "the class of a volume cannot change: set storage.className to %q" $class) }}
{{- end }}
{{- $old := $claim.resources.requests.storage }}
{{- $new := $.Values.storage.size }}
{{- $growth := sub (include "flotilla.bytes" $new) (include "flotilla.bytes" $old) }}
{{- if lt $growth 0 }}
{{- fail (printf "a volume cannot shrink to %s: set storage.size to %s" $new $old) }}
{{- else if gt $growth 0 }}
{{- $claims := list }}
{{- range until (int $running.replicas) }}
{{- $claims = append $claims (printf "data-%s-%d" $name .) }}
{{- end }}
{{- $kubectl := printf "kubectl --namespace %s" $.Release.Namespace }}
{{- $patch := dict "spec" (dict "resources" (dict "requests" (dict "storage" $new))) }}
{{- fail (join "\n" (list
  (printf "to enlarge the volumes from %s to %s, run this command, and then repeat the upgrade:" $old $new)
  (printf "  %s patch pvc %s --patch '%s' &&" $kubectl (join " " $claims) (toJson $patch))
  (printf "  %s delete statefulset %s --cascade=orphan" $kubectl $name)
  "The peers keep running. The storage class must have allowVolumeExpansion.")) }}
{{- end }}
{{- end }}
{{- end }}
