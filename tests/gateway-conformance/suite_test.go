// Runs upstream's Gateway API conformance suite with locally built images.
package suite

import (
	"io/fs"
	"regexp"
	"testing"
	"testing/fstest"

	"sigs.k8s.io/gateway-api/conformance"
)

var image = regexp.MustCompile(`image: \S+/(echo-basic|echo-advanced|coredns):\S+`)

// The label of the mesh tests' namespaces. --namespace-labels would put the gateway's tests into the mesh too.
var meshLabel = regexp.MustCompile(`(?m)^( +)gateway-conformance: mesh.*$`)

func TestConformance(t *testing.T) {
	manifests := fstest.MapFS{}
	err := fs.WalkDir(conformance.Manifests, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := conformance.Manifests.ReadFile(path)
		text = meshLabel.ReplaceAll(text, []byte("$0\n${1}skiff.dev/mesh: enabled"))
		manifests[path] = &fstest.MapFile{Data: image.ReplaceAll(text, []byte("image: skiff-conformance/$1:local"))}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	options := conformance.DefaultOptions(t)
	options.ManifestFS = []fs.FS{manifests}
	conformance.RunConformanceWithOptions(t, options)
}
