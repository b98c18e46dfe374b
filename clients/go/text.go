package portwarden

// This file reads the text files of a client: its credentials and its saved members.

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"
	"strings"
	"unicode/utf8"
)

// textMaxBytes is also the limit of the command line.
const textMaxBytes = 1 << 20

// secret matches a token that portwarden has created, a random one for --bootstrap-token-file, and
// a private key.
var secret = regexp.MustCompile(`(?s)pwt_\w+|[0-9A-Za-z+/]{31,}=|[0-9A-Za-z]{32,}|-----BEGIN.*`)

// hideSecrets prepares a setting for an error. The caller may have passed a secret in its place.
func hideSecrets(setting string) string {
	return secret.ReplaceAllString(setting, "<secret>")
}

// readText returns the text of a file in UTF-8. It removes every byte order mark, because a bundle
// of certificates has one from each file that was appended.
func readText(path string) (string, error) {
	data, err := readAtMost(path, textMaxBytes+1)
	shown := hideSecrets(path)
	var failed *fs.PathError
	if errors.As(err, &failed) && shown != path {
		failed.Path = shown
		return "", fmt.Errorf("%w; write a secret to a file, and pass its path", err)
	}

	switch {
	case err != nil:
		return "", err
	case len(data) > textMaxBytes:
		return "", fmt.Errorf("%s is larger than the limit of 1 MiB", shown)
	case !utf8.Valid(data):
		return "", fmt.Errorf("%s is not UTF-8 text; save it as UTF-8", shown)
	}
	return strings.ReplaceAll(string(data), "\ufeff", ""), nil
}

func readAtMost(path string, limit int64) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	return io.ReadAll(io.LimitReader(file, limit))
}
