module interop-mqtt

go 1.24.0

require github.com/eclipse/paho.golang v0.23.0
