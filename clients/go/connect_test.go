package quorate

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/binary"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"unicode/utf16"
)

func TestTooManyEndpointsAreRejected(t *testing.T) {
	_, err := Connect(Options{Endpoints: slices.Repeat([]string{"a:1"}, 65)})
	equal(t, words(failed(t, err).Reason, failed(t, err).Metadata["field"]), "FIELD_INVALID endpoints")
}

func TestWorldReadableKeyIsRejected(t *testing.T) {
	path := filepath.Join(t.TempDir(), "client.ada.key")
	must(t, os.WriteFile(path, nil, 0o600))
	must(t, checkSecret(path))
	must(t, os.Chmod(path, 0o644))
	equal(t, strings.Contains(fmt.Sprint(checkSecret(path)), "chmod 600"), true)
}

func TestCertManagerFilesAreReadInAnyEncoding(t *testing.T) {
	public, private, err := ed25519.GenerateKey(nil)
	must(t, err)
	template := &x509.Certificate{}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	must(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	must(t, err)
	saved := func(kind string, der []byte) string {
		return "\ufeff" + strings.ReplaceAll(string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})), "\n", "\r\n")
	}
	wide := func(order binary.ByteOrder, text string) []byte {
		content, err := binary.Append(nil, order, utf16.Encode([]rune(text)))
		must(t, err)
		return content
	}
	dir := t.TempDir()
	for name, content := range map[string][]byte{
		"ca.crt":  []byte(saved("CERTIFICATE", certificate)),
		"tls.crt": wide(binary.LittleEndian, saved("CERTIFICATE", certificate)),
		"tls.key": wide(binary.BigEndian, saved("PRIVATE KEY", key)),
	} {
		must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
	config, err := readCerts(dir, "")
	must(t, err)
	equal(t, len(config.Certificates), 1)
}
