package portwarden

// These tests cover the settings of a client, and the files that they name.

import (
	"crypto/x509"
	"encoding/pem"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func write(t *testing.T, text string) string {
	file := filepath.Join(t.TempDir(), "file")
	check(t, os.WriteFile(file, []byte(text), 0o600))
	return file
}

// fromWindows adds a byte order mark, CRLF and blank lines.
func fromWindows(text string) string {
	return "\ufeff" + strings.ReplaceAll(text+"\n\n", "\n", "\r\n")
}

// inEachField returns a configuration for each setting that names a file.
func inEachField(file string) []Config {
	node := []string{"127.0.0.1:1"}
	return []Config{
		{Endpoints: node, TokenFile: file},
		{Endpoints: node, CAFile: file},
		{Endpoints: node, CertFile: file},
		{Endpoints: node, KeyFile: file},
	}
}

func TestErrorHidesASecretInPlaceOfASetting(t *testing.T) {
	const part = "0123456789abcdef"
	for _, value := range []string{
		"pwt_" + part, "Bearer pwt_" + part + "\n", part + part, part + "/" + part + "=",
		"-----BEGIN PRIVATE KEY-----\n" + part,
	} {
		for _, config := range append(inEachField(value), Config{Endpoints: []string{value}}) {
			if _, err := New(config); err == nil || strings.Contains(err.Error(), part) {
				t.Errorf("%+v: %v", config, err)
			}
		}
	}
}

func TestErrorNamesTheFileAndTheCause(t *testing.T) {
	for file, cause := range map[string]string{
		write(t, "\xff\xfep\x00w\x00t\x00"):     "UTF-8",
		write(t, strings.Repeat("a", 1<<20+1)):  "1 MiB",
		filepath.Join(t.TempDir(), "not-there"): "no such file",
	} {
		for _, config := range inEachField(file)[:3] {
			_, err := New(config)
			if err == nil || !strings.Contains(err.Error(), cause) ||
				!strings.Contains(err.Error(), filepath.Base(file)) {
				t.Errorf("%+v: %v", config, err)
			}
		}
	}
}

func TestTokenFromWindows(t *testing.T) {
	client, node := connect(t, Config{TokenFile: write(t, fromWindows("pwt_a"))})
	check(t, client.Call(background, "Workers/List", struct{}{}, nil))
	if sent := node.received()[0].authorization; sent != "Bearer pwt_a" {
		t.Errorf("sent %q", sent)
	}
}

func TestTokenWithAnInvisibleCharacterIsRefused(t *testing.T) {
	for _, text := range []string{"pwt_a\u200b", "p\x00w\x00t\x00"} {
		if _, err := readToken(write(t, text)); err == nil {
			t.Errorf("accepted %q", text)
		}
	}
}

func TestCertificatesFromWindows(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	key, err := x509.MarshalPKCS8PrivateKey(server.TLS.Certificates[0].PrivateKey)
	check(t, err)
	encode := func(kind string, content []byte) string {
		block := pem.Block{Type: strings.ToUpper(kind), Bytes: content}
		return fromWindows(string(pem.EncodeToMemory(&block)))
	}
	certificate := encode("certificate", server.Certificate().Raw)

	// The file has two byte order marks.
	both := write(t, certificate+encode("private key", key))
	_, err = loadTLS(Config{CAFile: write(t, certificate), CertFile: both})
	check(t, err)
}

func TestSavedMembersFromWindows(t *testing.T) {
	const id = "01234567-0123-0123-0123-0123456789ab"
	directory, text := t.TempDir(), fromWindows("a:1\n"+id+"\n\nb:1")
	check(t, os.WriteFile(filepath.Join(directory, "a:1.members"), []byte(text), 0o600))

	own := loadAffinity(directory, []*endpoint{{name: "a:1"}}).cluster()
	if own.id != id || !slices.Equal(own.members, []string{"b:1"}) {
		t.Errorf("loaded %+v", own)
	}
}

func TestEmptyVariableIsAnError(t *testing.T) {
	for _, name := range strings.Fields("ENDPOINTS CA CERT KEY TOKEN_FILE") {
		t.Run(name, func(t *testing.T) {
			t.Setenv("PORTWARDEN_"+name, "")
			_, err := New(Config{})
			if err == nil || !strings.Contains(err.Error(), "PORTWARDEN_"+name+" is empty") {
				t.Error(err)
			}
		})
	}
}

func TestEmptyListOfEndpointsIsAnError(t *testing.T) {
	if _, err := New(Config{Endpoints: []string{}}); err == nil {
		t.Error("the client has used the default endpoint")
	}
}
