<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>understudy console</short>
  <description>Web console, protected by TLS and a login.</description>
  <port protocol="tcp" port="7482"/>
</service>
