module portwarden

go 1.22
