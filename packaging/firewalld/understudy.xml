<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>understudy</short>
  <description>Heartbeats, control and replication. Allow access only from the other nodes of the cluster.</description>
  <port protocol="tcp" port="7400"/>
  <port protocol="udp" port="7400"/>
</service>
