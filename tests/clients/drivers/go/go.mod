module driver

go 1.22

require portwarden v0.0.0

replace portwarden => ../../../../clients/go
