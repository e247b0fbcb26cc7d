module sloop/clients

go 1.27

require sloopdb/sloop v0.0.0

replace sloopdb/sloop => ../../../go
