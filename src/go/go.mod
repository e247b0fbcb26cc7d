module sloopdb/sloop

go 1.27
