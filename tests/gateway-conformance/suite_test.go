// Runs upstream's Gateway API conformance suite with locally built images.
package suite

import (
	"io/fs"
	"regexp"
	"testing"
	"testing/fstest"

	"sigs.k8s.io/gateway-api/conformance"
)

var image = regexp.MustCompile(`image: \S+/(echo-basic|coredns):\S+`)

func TestConformance(t *testing.T) {
	manifests := fstest.MapFS{}
	err := fs.WalkDir(conformance.Manifests, ".", func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := conformance.Manifests.ReadFile(path)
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
