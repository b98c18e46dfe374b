package portwarden

// This file reads the TLS files and the access token, which can be replaced while the client runs.

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"sync"
)

// tlsFiles has the settings from the last version of the files that could be loaded.
type tlsFiles struct {
	config Config

	mutex  sync.Mutex
	loaded *tls.Config
	// versions has nil for a file that is not set or cannot be found.
	versions []os.FileInfo
}

// settings returns the same value until the files change. It fails only if they have never loaded.
func (f *tlsFiles) settings() (*tls.Config, error) {
	f.mutex.Lock()
	defer f.mutex.Unlock()

	var versions []os.FileInfo
	for _, file := range []string{f.config.CAFile, f.config.CertFile, f.config.KeyFile} {
		version, _ := os.Stat(file)
		versions = append(versions, version)
	}
	if f.loaded != nil && slices.EqualFunc(versions, f.versions, isSameVersion) {
		return f.loaded, nil
	}

	f.versions = versions
	loaded, err := loadTLS(f.config)
	if err != nil && f.loaded != nil {
		// For example, the certificate was replaced, and the key not yet.
		slog.Warn("portwarden: cannot use the changed TLS files; keeping their previous content", "error", err)
		return f.loaded, nil
	}
	f.loaded = loaded
	return loaded, err
}

func isSameVersion(a, b os.FileInfo) bool {
	if a == nil || b == nil {
		return a == b
	}
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size() && a.Mode() == b.Mode()
}

func loadTLS(config Config) (*tls.Config, error) {
	settings := &tls.Config{NextProtos: []string{"http/1.1"}}

	if config.CAFile != "" {
		text, err := readText(config.CAFile)
		if err != nil {
			return nil, fmt.Errorf("portwarden: cannot read the CA: %w", err)
		}
		settings.RootCAs = x509.NewCertPool()
		if !settings.RootCAs.AppendCertsFromPEM([]byte(text)) {
			return nil, fmt.Errorf("portwarden: %s has no certificate in PEM format", config.CAFile)
		}
	}

	if config.CertFile != "" || config.KeyFile != "" {
		pair, err := loadKeyPair(config.CertFile, cmp.Or(config.KeyFile, config.CertFile))
		if err != nil {
			return nil, fmt.Errorf("portwarden: cannot load the certificate and its key: %w", err)
		}
		settings.Certificates = []tls.Certificate{pair}
	}
	return settings, nil
}

func loadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	if certFile == "" {
		return tls.Certificate{}, errors.New("the key is set, and the certificate is not")
	}
	cert, err := readText(certFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := readText(keyFile)
	if err != nil {
		return tls.Certificate{}, err
	}

	pair, err := tls.X509KeyPair([]byte(cert), []byte(key))
	if err != nil {
		return pair, fmt.Errorf("%s and %s: %w", certFile, keyFile, err)
	}
	return pair, nil
}

// readToken returns the access token in a file, or "" without a file. No error contains the token.
func readToken(file string) (string, error) {
	if file == "" {
		return "", nil
	}
	text, err := readText(file)
	if err != nil {
		return "", fmt.Errorf("portwarden: cannot read the access token: %w", err)
	}

	token := strings.TrimSpace(text)
	if token == "" || strings.ContainsFunc(token, func(r rune) bool { return r < '!' || r > '~' }) {
		return "", fmt.Errorf("portwarden: %s must have one access token, and nothing else", file)
	}
	return token, nil
}
