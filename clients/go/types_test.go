package portwarden

// These tests compare the package with the API's sources, so they need the whole repository.

import (
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
)

// messages has the types that are not part of another one, by their names in the proto files.
var messages = map[string]any{
	"ReconcileRequest":    ReconcileRequest{},
	"ReconcileResponse":   Service{},
	"AllocateRequest":     allocateRequest{},
	"AllocateResponse":    allocateResponse{},
	"EnsureResponse":      ensureResponse{},
	"ConfirmRequest":      ConfirmRequest{},
	"ConfirmResponse":     allocationResponse{},
	"GetRequest":          getRequest{},
	"GetResponse":         allocationResponse{},
	"ReleaseResponse":     revised{},
	"StopResponse":        revised{},
	"CancelResponse":      revised{},
	"RevokeResponse":      revised{},
	"ReleaseRequest":      ReleaseRequest{},
	"StopRequest":         StopRequest{},
	"ListRequest":         listRequest{},
	"ListResponse":        listResponse{},
	"CancelRequest":       cancelRequest{},
	"GrantRequest":        grantRequest{},
	"GrantResponse":       grantResponse{},
	"KeepAliveRequest":    keepAliveRequest{},
	"KeepAliveResponse":   keepAliveResponse{},
	"RevokeRequest":       revokeRequest{},
	"ListMembersRequest":  membersRequest{},
	"ListMembersResponse": membersResponse{},
}

func readFiles(t *testing.T, pattern string) string {
	files, _ := filepath.Glob(pattern)
	if len(files) == 0 {
		t.Fatalf("no file matches %s", pattern)
	}

	var all strings.Builder
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		all.Write(text)
	}
	return all.String()
}

// protos is the text of the proto files.
type protos string

func readProtos(t *testing.T) protos {
	text := readFiles(t, "../../proto/portwarden/v1/*.proto")
	return protos(regexp.MustCompile(`//.*`).ReplaceAllString(text, ""))
}

// fieldType returns a type such as "repeated Port", or "" if the message lacks the field.
func (p protos) fieldType(message, jsonName string) string {
	_, body, _ := strings.Cut(string(p), "\nmessage "+message+" {")
	body, _, _ = strings.Cut(body, "\n}")
	name := strings.ToLower(regexp.MustCompile(`[A-Z]`).ReplaceAllString(jsonName, "_$0"))

	found := regexp.MustCompile(`(?m)^ +(?:optional )?(\S.*) ` + name + ` = \d+;`).FindStringSubmatch(body)
	if found == nil {
		return ""
	}
	return found[1]
}

// checkFields compares a struct with a message, and the types of their fields too.
func (p protos) checkFields(t *testing.T, goType reflect.Type, message string) {
	for _, field := range reflect.VisibleFields(goType) {
		if field.Anonymous {
			continue
		}

		tag := field.Tag.Get("json")
		name, _, _ := strings.Cut(tag, ",")
		protoType := p.fieldType(message, name)
		if protoType == "" || !p.matches(t, field.Type, protoType) {
			t.Errorf("%s.%s is a %s, but %s.%s is %q", goType, field.Name, field.Type, message, name, protoType)
		}
		if strings.Contains(tag, ",string") != (protoType == "uint64") {
			t.Errorf("%s.%s: exactly the 64-bit numbers need the option ,string", goType, field.Name)
		}
	}
}

func (p protos) matches(t *testing.T, goType reflect.Type, protoType string) bool {
	element, isRepeated := strings.CutPrefix(protoType, "repeated ")
	switch goType.Kind() {
	case reflect.Pointer:
		return p.matches(t, goType.Elem(), protoType)
	case reflect.Slice:
		return isRepeated && p.matches(t, goType.Elem(), element)
	case reflect.Map:
		return protoType == "map<"+goType.Key().Name()+", "+goType.Elem().Name()+">"
	case reflect.Struct:
		p.checkFields(t, goType, protoType)
		return strings.Contains(string(p), "message "+protoType+" {")
	case reflect.String:
		return protoType == "string" || strings.Contains(string(p), "enum "+protoType+" {")
	default:
		return protoType == goType.Name()
	}
}

func TestTypesMatchTheProtos(t *testing.T) {
	protos := readProtos(t)
	for message, value := range messages {
		protos.checkFields(t, reflect.TypeOf(value), message)
	}
}

// A name in capitals, such as "NAME_TAKEN", is the value of an enum.
func TestEnumValuesExistInTheProtos(t *testing.T) {
	protos := string(readProtos(t))
	for _, found := range regexp.MustCompile(`"([A-Z_]{4,})"`).FindAllStringSubmatch(readFiles(t, "*.go"), -1) {
		if value := found[1]; !strings.HasPrefix(value, "PORTWARDEN_") && !strings.Contains(protos, " "+value+" = ") {
			t.Errorf("no enum has the value %s", value)
		}
	}
}

func TestCallKnowsTheEffectOfEachMethod(t *testing.T) {
	table := readFiles(t, "../../src/api/proto/methods.rs")
	rows := regexp.MustCompile(`: (\w+), \w+, \w+, "(\w+/\w+)"`).FindAllStringSubmatch(table, -1)
	if len(rows) == 0 {
		t.Fatal("methods.rs has no rows")
	}

	for _, row := range rows {
		stated, method := row[1], row[2]
		// It is safe to take a read for a write, but not the other way round.
		effect := effectOf(method)
		if (effect == once) != (stated == "Once") || (effect == read && stated != "Read") {
			t.Errorf("%s has the effect %s, and effectOf returns %d", method, stated, effect)
		}
	}
}
