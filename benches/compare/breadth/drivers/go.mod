module sloop/driver

go 1.27

require sloopdb/sloop v0.0.0

replace sloopdb/sloop => ../../../../src/go
