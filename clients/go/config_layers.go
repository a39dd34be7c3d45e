package quorate

import (
	"encoding/json"
	"slices"
	"strings"
)

// A longer list of layers, as JSON, is not reported.
const reportedLayersBytesMax = 512

// configLayers are sub-prefixes that are merged, lowest precedence first. Without any, the program gets the values as
// they are stored.
type configLayers struct {
	names []string
	// The layers that had no keys in the last version.
	empty []string
}

// layerFields name the layers in a report, so that rollouts of other keys skip the instance.
type layerFields struct {
	Layers []string `json:"layers,omitempty"`
	Uses   []string `json:"uses,omitempty"`
}

func layerDir(name string) string { return strings.TrimRight(name, "/") + "/" }

// merge returns the effective values, and the layers that have no keys.
func (l *configLayers) merge(stored map[string]string) (values map[string]string, empty []string) {
	if len(l.names) == 0 {
		return stored, nil
	}
	values = map[string]string{}
	for _, layer := range l.names {
		dir, isEmpty := layerDir(layer), true
		for key, value := range stored {
			if name, isBelow := strings.CutPrefix(key, dir); isBelow && name != "" {
				values[name], isEmpty = value, false
			}
		}
		if isEmpty {
			empty = append(empty, layer)
		}
	}
	return values, empty
}

// newlyEmpty records the layers that have no keys, and returns those that were not empty before.
func (l *configLayers) newlyEmpty(empty []string) []string {
	known := l.empty
	l.empty = empty
	return slices.DeleteFunc(slices.Clone(empty), func(name string) bool { return slices.Contains(known, name) })
}

func (l *configLayers) reportFields() (fields layerFields) {
	if encoded, _ := json.Marshal(l.names); len(encoded) <= reportedLayersBytesMax { // Cannot fail for strings.
		fields.Layers = l.names
		for _, name := range l.names {
			fields.Uses = append(fields.Uses, layerDir(name))
		}
	}
	return fields
}
