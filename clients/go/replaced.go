package portwarden

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	replacedHeader = "Portwarden-Replaced"
	// replacedMax is the number of clusters that a client refuses. It keeps the newest ones.
	replacedMax = 32
)

var clusterID = regexp.MustCompile(`[0-9a-f-]{36}`)

// replacedClusters are the clusters that a client refuses, because it has used their successor.
//
// A cluster lists its predecessors in a header of each response. The client repeats them in each
// request, and a node refuses a request that lists its own cluster.
type replacedClusters struct {
	// directory has an empty file for each id, as in the other libraries. "" saves nothing.
	directory string

	mutex sync.Mutex
	// ids ends with the newest one.
	ids []string
}

func loadReplacedClusters(stateDir string) (*replacedClusters, error) {
	if stateDir == "" {
		return &replacedClusters{}, nil
	}

	replaced := &replacedClusters{directory: filepath.Join(stateDir, "replaced")}
	files, err := os.ReadDir(replaced.directory)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("portwarden: cannot read the list of replaced clusters: %w", err)
	}

	writtenAt := map[string]time.Time{}
	for _, file := range files {
		if clusterID.FindString(file.Name()) != file.Name() {
			continue
		}
		replaced.ids = append(replaced.ids, file.Name())
		if info, err := file.Info(); err == nil {
			writtenAt[file.Name()] = info.ModTime()
		}
	}
	slices.SortFunc(replaced.ids, func(a, b string) int { return writtenAt[a].Compare(writtenAt[b]) })
	return replaced, nil
}

// header returns the value for a request.
func (r *replacedClusters) header() string {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return strings.Join(r.newest(), ",")
}

// record adds the clusters in the header of a response, and returns once new ones are on disk.
func (r *replacedClusters) record(header string) {
	r.mutex.Lock()
	defer r.mutex.Unlock()

	// The header begins with the newest one.
	listed := clusterID.FindAllString(header, replacedMax)
	slices.Reverse(listed)
	for _, id := range listed {
		if slices.Contains(r.newest(), id) {
			continue
		}
		r.ids = append(r.newest(), id)
		if err := r.save(id); err != nil {
			slog.Warn("portwarden: cannot save the id of a replaced cluster", "error", err)
		}
	}
}

func (r *replacedClusters) newest() []string {
	return r.ids[max(0, len(r.ids)-replacedMax):]
}

func (r *replacedClusters) save(id string) error {
	if r.directory == "" {
		return nil
	}
	if err := os.MkdirAll(r.directory, 0o755); err != nil {
		return err
	}

	file, err := os.Create(filepath.Join(r.directory, id))
	if err != nil {
		return err
	}
	return errors.Join(file.Sync(), file.Close())
}

func (r *replacedClusters) describeRefusal(id string) string {
	steps := "restart this program"
	if r.directory != "" {
		steps = fmt.Sprintf("delete %s and %s", filepath.Join(r.directory, id), steps)
	}
	return fmt.Sprintf("the node belongs to the replaced cluster %s (to use it again, stop its successor, then %s)", id, steps)
}
