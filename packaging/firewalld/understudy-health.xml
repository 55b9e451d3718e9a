<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>understudy health</short>
  <description>Health checks for load balancers, and metrics.</description>
  <port protocol="tcp" port="7480"/>
</service>
